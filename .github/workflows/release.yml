# A tag such as v0.6.0 builds the release files, and publishes them if all tests pass.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-24.04
    outputs:
      list: ${{ steps.list.outputs.list }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version in Cargo.toml and in the changelog
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Fx "## ${GITHUB_REF_NAME#v}" CHANGELOG.md
      - id: list
        run: echo "list=$(tests/run --parts | jq -Rcn '[inputs]')" >>"$GITHUB_OUTPUT"

  gate:
    needs: parts
    runs-on: ubuntu-24.04
    container:
      image: rust:1-bookworm
      # The test hosts need namespaces, loop devices, and a /tmp that is not an overlay.
      options: --privileged --volume /dev:/dev --volume /tmp
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          tests/run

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
      options: --privileged --volume /dev:/dev --volume /tmp
    # The part `machines` builds a release for two architectures first.
    timeout-minutes: ${{ matrix.part == 'machines' && 360 || 120 }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The tests of upgrades and the endurance test build earlier releases.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: matrix.part == 'machines'
        run: |
          apt-get update
          apt-get install -y --no-install-recommends crossbuild-essential-arm64 qemu-user
          rustup target add aarch64-unknown-linux-gnu
      # Docker's image has the engine's static binaries.
      - if: matrix.part == 'docker-29'
        uses: docker://docker:29.7.2-dind
        with:
          entrypoint: sh
          args: -c "mkdir -p target && cp -a /usr/local/bin target/docker-29"
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          tests/run --long "$PART"
        env:
          PART: ${{ matrix.part }}
          SHOAL_DOCKER_29: target/docker-29
      - uses: actions/upload-artifact@v6
        with:
          name: long-${{ matrix.part }}
          path: target/long

  build:
    needs: [gate, long]
    runs-on: ubuntu-24.04
    # The WireGuard test gets its kernel from Debian's mirror.
    container: rust:1-bookworm
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y --no-install-recommends dpkg-dev busybox-static cpio iproute2 iptables nftables qemu-system-x86 python3-venv \
            crossbuild-essential-arm64 qemu-user
          rustup target add aarch64-unknown-linux-gnu aarch64-apple-darwin x86_64-apple-darwin
          python3 -m venv /opt/zig
          /opt/zig/bin/pip install cargo-zigbuild==0.24.1 ziglang==0.17.1
          echo /opt/zig/bin >>"$GITHUB_PATH"
      - uses: actions/download-artifact@v7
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
      - name: Add the Homebrew formula
        run: |
          url="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
          node/cli/packaging/build-formula target/dist "$url" >target/dist/shoal.rb
          cd target/dist
          sha256sum shoal.rb >>SHA256SUMS
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  # The clients were linked on Linux, so this is their first run.
  macos:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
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
      # The files are not published yet, so this copy of the formula reads them from the disk.
      - name: Try the Homebrew formula
        run: |
          brew tap-new --no-git local/shoal
          sed "s|https://.*/shoal-client|file://$PWD/dist/shoal-client|" dist/shoal.rb >"$(brew --repository local/shoal)/Formula/shoal.rb"
          brew install local/shoal/shoal
          brew test local/shoal/shoal

  publish:
    needs: macos
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - name: Verify the checksums
        working-directory: dist
        run: sha256sum --check --strict SHA256SUMS
      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          changelog="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md"
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See the [changelog]($changelog)." dist/*
