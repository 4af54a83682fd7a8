# A tag such as v0.5.0 builds the release files and attaches them to a draft release.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    # The WireGuard test gets its kernel from Debian's mirror.
    container: rust:1-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version in Cargo.toml
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y --no-install-recommends dpkg-dev busybox-static cpio iproute2 iptables nftables qemu-system-x86 gh
      - name: Run the WireGuard test, then build and smoke-test the binaries
        run: node/cli/packaging/build-release target/dist
      - name: Try the install script
        run: |
          sh target/dist/install.sh --client "$RUNNER_TEMP/bin" target/dist
          "$RUNNER_TEMP/bin/shoal" simulate run --gossip real --hosts 6 --replicas 12 --twice
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." target/dist/*
