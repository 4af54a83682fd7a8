#!/bin/sh
# Installs a release of shoal. All code is in functions, so a truncated download of this script does nothing.
# With --client, it also runs on macOS, so that path must not use the options of GNU tools.
set -eu

usage() {
    cat <<'END'
Usage: sh install.sh [OPTION...] RELEASE

Verifies and installs shoal, and starts it as a single-node cluster. RELEASE is the https:// address or the directory
that holds SHA256SUMS and the archives.

  --config FILE         Install FILE as /etc/shoal/shoal.toml
  --no-install-docker   Install no packages, and fail if Docker is missing
  --client DIRECTORY    Only put the binaries into DIRECTORY; this needs neither root nor Docker, and also works on macOS
  --only-packages       Only install Docker, nftables, iptables and restic, if they are missing
END
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null 2>&1
}

# Succeeds if apt can install the package $1, in a version that starts with the pattern $2.
apt_offers() {
    LC_ALL=C apt-cache policy "$1" 2>/dev/null | grep -q "Candidate: ${2:-[0-9]}"
}

# A new cloud server may still be running its first unattended upgrade. apt can wait for dpkg's lock, but not for that of its lists.
update_apt_lists() {
    for attempt in $(seq 90); do
        if errors="$(LC_ALL=C apt-get update -qq 2>&1)"; then break; fi
        # One broken source fails the update, although the others may have the packages.
        case "$errors" in *'Could not get lock'*) ;; *) break ;; esac
        [ "$attempt" != 1 ] || echo "Waiting for another apt process"
        sleep 2
    done
    [ -z "$errors" ] || echo "$errors" >&2
}

install_packages() {
    echo "Installing $*"
    if has apt-get; then
        DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=180 install -qq -y --no-remove "$@"
    elif has dnf; then
        dnf install -q -y "$@"
    else
        zypper --non-interactive install "$@"
    fi
}

# Uses the distribution's own packages, so that no repository or signing key is added to the host.
install_docker() {
    if has apt-get; then
        set -- docker.io
        # docker.io at most recommends these three, and many cloud images install no recommended packages.
        ! apt_offers docker-cli || set -- "$@" docker-cli
        ! apt_offers docker-buildx || set -- "$@" docker-buildx
        ! grep -qs Y /sys/module/apparmor/parameters/enabled || set -- "$@" apparmor
        # `shoal deploy` needs Compose 2. Before Debian 13, the package docker-compose is version 1.
        if apt_offers docker-compose-v2; then
            set -- "$@" docker-compose-v2
        elif apt_offers docker-compose '[2-9]'; then
            set -- "$@" docker-compose
        fi
    elif has dnf && grep -qsE '^ID="?amzn' /etc/os-release; then
        set -- docker
    elif has dnf; then
        # On RHEL and its relatives, the name docker would install Podman.
        set -- moby-engine
    elif has zypper; then
        set -- docker
    else
        fail "cannot install Docker without apt-get, dnf or zypper: install Docker Engine yourself, then try again"
    fi
    install_packages "$@" nftables iptables ca-certificates ||
        fail "cannot install the package $1: install Docker Engine yourself, then try again"
    systemctl enable --quiet --now docker.service || fail "Docker is installed but does not start: see 'journalctl -u docker'"
}

# Matches the start of restic's versions from 0.14 on. Ubuntu 22.04 has 0.12.
restic_versions='\(0\.1[4-9]\|0\.[2-9][0-9]\|[1-9]\)'

has_restic() {
    restic version 2>/dev/null | grep -q "^restic $restic_versions"
}

install_restic() {
    if ! has apt-get || apt_offers restic "$restic_versions"; then
        install_packages restic || true
    fi
    has_restic || echo "install.sh: continuing without restic 0.14 or later, which only backup targets in its format need." \
        "For those, put the binary of a restic release into /usr/local/bin" >&2
}

install_missing() {
    if [ -S /var/run/docker.sock ] && has nft && has iptables && has_restic; then return; fi
    ! has apt-get || update_apt_lists
    if [ ! -S /var/run/docker.sock ]; then
        install_docker
    elif ! has nft || ! has iptables; then
        install_packages nftables iptables ca-certificates || fail "install nftables and iptables yourself, then try again"
    fi
    has_restic || install_restic
}

fetch() {
    case "$release" in
    *://*) curl --fail --silent --show-error --location --proto-redir =https --connect-timeout 30 \
        --speed-limit 1 --speed-time 60 --output "$work/$1" "$release/$1" ;;
    *) cp -- "$release/$1" "$work/$1" ;;
    esac || fail "cannot get $release/$1. Nothing was installed"
}

print_sha256() {
    if has sha256sum; then sha256sum; else shasum -a 256; fi
}

# Leaves the verified content of this host's archive in $work.
unpack() {
    case "$(uname -sm)" in
    'Linux x86_64') platform=linux-amd64 ;;
    'Linux aarch64') platform=linux-arm64 ;;
    'Darwin x86_64') platform=amd64-macos ;;
    'Darwin arm64') platform=arm64-macos ;;
    *) fail "releases are for Linux on amd64 and arm64, with a client for macOS, but this is $(uname -sm). On Windows, use WSL" ;;
    esac
    case "$release" in
    *://*)
        # Whoever can change the archive in transit can change its checksum too.
        echo "$release/" | grep -qE '^(https://|http://(127\.0\.0\.1|localhost)(:[0-9]+)?/)' ||
            fail "$release is not authenticated: use https://, or copy the files into a directory"
        has curl || fail "curl is missing: install it, or copy the files into a directory"
        ;;
    esac
    fetch SHA256SUMS
    line="$(tr -d '\r' <"$work/SHA256SUMS" | grep -E "^[0-9a-f]{64} [ *]shoal-[0-9A-Za-z.+-]+-$platform\.tar\.gz$")" ||
        fail "$release/SHA256SUMS lists no archive for $platform"
    [ "$(echo "$line" | grep -c .)" = 1 ] || fail "$release/SHA256SUMS lists several versions: give each release its own directory"
    archive="${line##*[ *]}"
    fetch "$archive"
    [ "$(print_sha256 <"$work/$archive" | cut -d ' ' -f 1)" = "${line%% *}" ] ||
        fail "$archive does not match its checksum: download it again. Nothing was installed"
    tar -xzf "$work/$archive" -C "$work" --strip-components 1
}

# Renames $1.new to $1. Without the syncs, a power failure can leave an empty file. The sync of macOS ignores its arguments,
# and so does that of uutils without -d.
rename_durably() {
    sync -d "$1.new"
    mv "$1.new" "$1"
    sync -d "${1%/*}/"
}

# Installs the file $2 as $3, with the mode $1.
install_file() {
    install -m "$1" "$2" "$3.new"
    rename_durably "$3"
}

# The binary is tried at its destination, because the temporary directory may be mounted noexec.
install_binary() {
    mkdir -p "${1%/*}/"
    install -m 755 "$work/shoal" "$1.new"
    if ! version="$("$1.new" --version 2>&1)"; then
        rm "$1.new"
        fail "the binary does not run on this host ($version). Nothing was installed"
    fi
    rename_durably "$1"
    echo "Installed $version as $1"
}

# The client for macOS has no simulator.
install_simulator() {
    [ -e "$work/shoal-simulate" ] || return 0
    install_file 755 "$work/shoal-simulate" "$1"
}

# Debian and Ubuntu put ~/.local/bin on the PATH only if it existed at login.
check_path() {
    directory="$(cd "$1" && pwd -P)"
    # shellcheck disable=SC3013 # dash, bash and busybox have -ef, and so has POSIX since 2024.
    [ "$(command -v shoal)" -ef "$directory/shoal" ] ||
        echo "To use it as 'shoal', run: export PATH=\"$directory:\$PATH\""
}

check_host() {
    [ "$(uname -s)" = Linux ] || fail "a node needs Linux: install only the client with --client DIRECTORY"
    [ "$(id -u)" = 0 ] || fail "run this as root, or install only the binary with --client DIRECTORY"
    [ -d /run/systemd/system ] || fail "this host has no systemd: use --client /usr/local/bin, and start 'shoal up' yourself"
    if [ -e /usr/bin/shoal ] || systemctl is-active --quiet shoal.service; then
        fail "shoal is already installed: upgrade it with 'shoal node upgrade'"
    fi
    [ -z "$config" ] || [ -f "$config" ] || fail "$config is not a file"
    [ ! -S /var/run/docker.sock ] || return 0
    ! has dockerd || fail "Docker is installed but not running: run 'systemctl enable --now docker'"
    [ "$docker" = install ] || fail "Docker is missing: install it, or leave out --no-install-docker"
}

start_node() {
    settings=/etc/shoal/shoal.toml unit=/etc/systemd/system/shoal.service
    mkdir -p /etc/shoal
    sync -d /etc
    if [ -z "$config" ]; then
        [ -e $settings ] || install_file 644 "$work/shoal.toml" $settings
    elif ! cmp -s "$config" $settings; then
        [ ! -e $settings ] || install_file 600 $settings $settings~
        install_file 600 "$config" $settings
    fi
    if [ ! -e $unit ]; then
        sed 's|/usr/bin/shoal|/usr/local/bin/shoal|' "$work/shoal.service" >$unit.new
        rename_durably $unit
    fi
    systemctl daemon-reload
    systemctl enable --quiet --now shoal.service
    # systemctl does not sync the link that starts the unit at boot.
    sync -f /etc/systemd/system
    for _ in $(seq 60); do
        if /usr/local/bin/shoal --host unix:///run/shoal/docker.sock status >/dev/null 2>&1; then
            echo "shoal is running. Check this host with 'shoal doctor', and add others with 'shoal node add root@HOST'."
            return
        fi
        systemctl is-active --quiet shoal.service || break
        sleep 1
    done
    systemctl stop shoal.service
    journalctl --unit shoal.service --lines 10 --output cat --no-pager >&2
    fail "shoal is installed but did not start: correct the cause above, then run this again"
}

main() {
    PATH="$PATH:/usr/sbin:/sbin:/snap/bin"
    release='' config='' client='' docker=install
    while [ $# -gt 0 ]; do
        case "$1" in
        --config) config="${2:?--config needs a file}" && shift ;;
        --client) client="${2:?--client needs a directory}" && shift ;;
        --no-install-docker) docker=require ;;
        --only-packages) docker=only ;;
        -h | --help) usage && return ;;
        -*) fail "unknown option $1: see --help" ;;
        *)
            [ -z "$release" ] || fail "unexpected argument $1: see --help"
            release="${1%/}"
            ;;
        esac
        shift
    done
    umask 022
    if [ "$docker" = only ]; then
        install_missing
        return
    fi
    [ -n "$release" ] || fail "name the address or directory of a release: see --help"
    [ -z "$client" ] || [ -z "$config" ] || fail "--config has no effect with --client"
    [ -n "$client" ] || check_host
    work="$(mktemp -d)"
    trap 'rm -rf "$work"' EXIT
    unpack
    if [ -z "$client" ] && [ -e /var/lib/shoal/store.redb ] && [ -e /usr/local/bin/shoal ]; then
        cmp -s "$work/shoal" /usr/local/bin/shoal ||
            fail "this host has a node of another version: run 'systemctl start shoal', then 'shoal node upgrade'"
    fi
    install_binary "${client:-/usr/local/bin}/shoal"
    install_simulator "${client:-/usr/local/bin}/shoal-simulate"
    if [ -n "$client" ]; then
        check_path "$client"
        return
    fi
    [ "$docker" = require ] || install_missing
    start_node
}

main "$@" </dev/null
