# A tag such as v0.5.0 builds the release files and attaches them to a draft release.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  parts:
    runs-on: ubuntu-24.04
    outputs:
      list: ${{ steps.list.outputs.list }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "list=$(tests/run --parts | jq -Rcn '[inputs]')" >>"$GITHUB_OUTPUT"

  # Each part leaves a file that shows build-release which tree it has passed on.
  long:
    needs: parts
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.list) }}
    container:
      image: rust:1-bookworm
      # The test hosts need namespaces, loop devices, and a /tmp that is not an overlay.
      options: --privileged --volume /dev:/dev --volume /tmp
    # The part `machines` builds a release for two architectures first.
    timeout-minutes: ${{ matrix.part == 'machines' && 360 || 120 }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The endurance test builds an earlier commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: matrix.part == 'machines'
        run: |
          apt-get update
          apt-get install -y --no-install-recommends crossbuild-essential-arm64 qemu-user
          rustup target add aarch64-unknown-linux-gnu
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          tests/run --long "$PART"
        env:
          PART: ${{ matrix.part }}
      - uses: actions/upload-artifact@v4
        with:
          name: long-${{ matrix.part }}
          path: target/long

  release:
    needs: long
    runs-on: ubuntu-24.04
    # The WireGuard test gets its kernel from Debian's mirror.
    container: rust:1-bookworm
    timeout-minutes: 300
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
          apt-get install -y --no-install-recommends dpkg-dev busybox-static cpio iproute2 iptables nftables qemu-system-x86 gh python3-venv \
            crossbuild-essential-arm64 qemu-user
          rustup target add aarch64-unknown-linux-gnu aarch64-apple-darwin x86_64-apple-darwin
          python3 -m venv /opt/zig
          /opt/zig/bin/pip install cargo-zigbuild==0.24.1 ziglang==0.17.1
          echo /opt/zig/bin >>"$GITHUB_PATH"
      - uses: actions/download-artifact@v5
        with:
          pattern: long-*
          merge-multiple: true
          path: target/long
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
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: |
            target/dist/install.sh
            target/dist/SHA256SUMS
            target/dist/*-macos.tar.gz

  # The clients were linked on Linux, so this is their first run. Publish the draft only after it has passed.
  macos:
    needs: release
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: macos
          path: dist
      - name: Install the client
        run: |
          sh dist/install.sh --client "$RUNNER_TEMP/bin" dist
          echo "$RUNNER_TEMP/bin" >>"$GITHUB_PATH"
      - name: Run it
        env:
          DOCKER_HOST: unix://${{ runner.temp }}/missing.sock
        run: |
          expect() {
            code=0
            shoal "${@:2}" || code=$?
            [ "$code" = "$1" ]
          }
          shoal --version | grep 'client only'
          expect 0 completion zsh >/dev/null
          expect 2 up
          expect 2 node upgrade
          expect 4 status
          expect 4 --host ssh://host.invalid status
