# The part of `shoal node upgrade` that runs on a host, as root. BINARY is the path of the running node's binary.
#
#   stage BINARY KIND [SHA256]   Unpacks standard input beside BINARY. Prints staged=VERSION, unless the node already runs it.
#   stage-simulator BINARY       Stages standard input as shoal-simulate. An archive or package brings its own, or has none.
#   activate BINARY KIND         Installs the staged binary or package, and restarts the node. Rolls back if it does not start.
#   install BINARY               For `shoal node add`: installs the staged binaries on a host that has none.
#   configure BINARY FILE        For `shoal node add`: replaces FILE with FILE.new, and restarts the node if it runs. Rolls back
#                                if it does not start.
#   install-simulator BINARY     Installs only the staged shoal-simulate. Prints simulator=installed, unless nothing changed.
#   discard BINARY               Removes the staged files, unless an activation is using them.
set -eu
PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"
binary="${2:?}" kind="${3:-}" checksum="${4:-}"
staged="$binary.upgrade"
activation_marker="$staged/activating"
simulator="${binary%/*}/shoal-simulate"
START_TIMEOUT=120

fail() {
    echo "$*" >&2
    exit 1
}

main_pid() {
    systemctl show --property MainPID --value shoal.service
}

is_running() {
    cmp -s "$1" "/proc/$(main_pid)/exe"
}

# dpkg notices a missing dependency only after it has unpacked the package, and apt then refuses to work.
check_dependencies() {
    # A host without the package gets only the binary.
    dpkg-query --search "$binary" >/dev/null 2>&1 || return 0
    for name in $(dpkg-deb --field "$1" Depends | sed 's/([^)]*)//g; s/,/ /g'); do
        dpkg-query --show --showformat '${db:Status-Status}\n' "$name" 2>/dev/null | grep -qx installed ||
            fail "the new package depends on $name: run 'apt install $name' there"
    done
}

# Fails unless the staged program $1 runs on this host. $2 describes it. Sets $version.
try_staged() {
    chmod 755 "$staged/$1"
    if ! version="$(timeout 30 "$staged/$1" --version 2>&1)" || [ -z "$version" ]; then
        fail "the new $2 does not run there ($version)"
    fi
}

stage() {
    rm -rf "$staged"
    mkdir -p "${binary%/*}"
    mkdir -m 700 "$staged"
    trap 'rm -rf "$staged"' EXIT
    cd "$staged"
    cat >input
    [ -z "$checksum" ] || [ "$(sha256sum <input | cut -d ' ' -f 1)" = "$checksum" ] ||
        fail "the $kind does not match its checksum in SHA256SUMS: download it again"
    [ "$kind" != package ] || check_dependencies input
    case "$kind" in
    archive) tar -xzf input --strip-components 1 ;;
    package) dpkg-deb --fsys-tarfile input | tar -x --strip-components 3 --wildcards './usr/bin/shoal*' ;;
    binary) mv input shoal ;;
    esac
    [ ! -e shoal-simulate ] || try_staged shoal-simulate shoal-simulate
    try_staged shoal binary
    case "$version" in *"client only"*) fail "the new binary is only a client: pass --from with a release" ;; esac
    trap - EXIT
    is_running shoal || echo "staged=$version"
}

stage_simulator() {
    cat >"$staged/shoal-simulate"
    try_staged shoal-simulate shoal-simulate
}

# Renames the file $1 to $2. After a power failure, $2 is not empty, and once this has returned it is not the old file either.
rename_durably() {
    sync -d "$1" && mv -f "$1" "$2" && sync -d "${2%/*}/"
}

# Replaces the file $2 with $1. A power failure leaves one of the two. With a hard link, a rollback needs neither time nor
# disk space. A running binary that has been deleted can only be copied.
replace() {
    # shellcheck disable=SC3013 # dash, bash and busybox have -ef, and so has POSIX since 2024.
    [ ! "$1" -ef "$2" ] || return 0
    rm -f "$staged/copy"
    ln -L "$1" "$staged/copy" 2>/dev/null || install -m 755 "$1" "$staged/copy" || return
    rename_durably "$staged/copy" "$2"
}

# Installs the simulator $1. If there is none, the host keeps its own.
install_simulator() {
    if [ ! -e "$1" ] || cmp -s "$1" "$simulator"; then return 0; fi
    replace "$1" "$simulator" || fail "cannot install $simulator"
    echo simulator=installed
}

# Succeeds when the node has responded three times. Fails as soon as it exits, so that a rollback comes before a failover.
wait_for_node() {
    pid="$(main_pid)" deadline=$(($(date +%s) + START_TIMEOUT)) responses=0
    while sleep 1 && [ "$pid" != 0 ] && [ "$(main_pid)" = "$pid" ] && [ "$(date +%s)" -lt $deadline ]; do
        if timeout 10 "$binary" --host unix:///run/shoal/docker.sock node ls >/dev/null 2>&1; then
            responses=$((responses + 1))
            [ $responses -lt 3 ] || return 0
        fi
    done
    return 1
}

install_staged() {
    if [ "$kind" = package ]; then
        dpkg --force-confold --install "$staged/input" || return
    else
        replace "$staged/shoal" "$binary" || return
    fi
    # The package restarts the node itself, unless the host's policy forbids that.
    [ "$(main_pid)" != "$old_pid" ] || systemctl restart shoal.service
}

switch_to() {
    replace "$1" "$binary" && { is_running "$1" || systemctl restart shoal.service; } && wait_for_node
}

# Prints the end of the unit's log since the time $1. The keepers of leases and names outlive the node on purpose, so systemd's
# warnings about them are left out.
print_log() {
    journalctl --unit shoal.service --since "@$1" --output cat --no-pager |
        grep -vE 'left-over process|indicates unclean termination|remains running after' | tail -n 10 | sed 's/^/  /'
}

activate() {
    # An interrupted command or a lost connection must not prevent the rollback.
    trap '' HUP INT PIPE
    touch "$activation_marker"
    trap 'rm -f "$activation_marker"' EXIT
    old_pid="$(main_pid)" began="$(date +%s)"
    replace "/proc/$old_pid/exe" "$binary.previous"
    # dpkg replaces the simulator before the new node has proved itself.
    [ ! -e "$simulator" ] || replace "$simulator" "$staged/previous-simulator"
    if cause="$(install_staged 2>&1)"; then
        if wait_for_node && is_running "$staged/shoal"; then
            install_simulator "$staged/shoal-simulate"
            return
        fi
        cause="the new version did not start:
$(print_log "$began")"
    fi
    if switch_to "$binary.previous"; then
        matching_simulator="$staged/previous-simulator"
        result="The previous binary is running again"
        [ "$kind" != package ] || result="$result, although dpkg may list the new version"
    else
        # A binary refuses a store with a newer format, and leaves it unchanged. Only the new version can then run.
        switch_to "$staged/shoal" || true
        matching_simulator="$staged/shoal-simulate"
        result="The previous binary did not start either, so the new one stays. See 'journalctl -u shoal' there"
    fi
    # In a subshell, so that a failure does not hide the cause.
    (install_simulator "$matching_simulator" >/dev/null) || true
    fail "$cause
$result"
}

# The simulator comes first, because `shoal node add` does not repeat this once the host has shoal.
install_first() {
    install_simulator "$staged/shoal-simulate"
    replace "$staged/shoal" "$binary" || fail "cannot install $binary"
    rm -rf "$staged"
}

# Installs $1.new as the configuration file $1, and keeps a different previous file as $1~.
configure() {
    # An interrupted command or a lost connection must not prevent the restart or the rollback.
    trap '' HUP INT PIPE
    if [ ! -e "$1" ]; then
        change=created
    elif cmp -s "$1.new" "$1"; then
        change=none
    else
        change=replaced
        cp -p "$1" "$1~"
        sync -d "$1~"
    fi
    if [ $change = none ]; then rm "$1.new"; else rename_durably "$1.new" "$1"; fi
    systemctl is-active --quiet shoal.service || return 0
    began="$(date +%s)"
    if systemctl restart shoal.service && wait_for_node; then return; fi
    cause="the node did not start with these settings:
$(print_log "$began")"
    case $change in
    none) fail "$cause" ;;
    created) rm "$1" && sync -d "${1%/*}/" ;;
    replaced) rename_durably "$1~" "$1" ;;
    esac
    if systemctl restart shoal.service && wait_for_node; then
        result="It runs with its previous settings again"
    else
        result="It did not start with its previous settings either. See 'journalctl -u shoal' there"
    fi
    fail "$cause
$result"
}

# An activation outlives its ssh connection, and can neither finish nor roll back without the staged files.
discard() {
    [ ! -e "$activation_marker" ] ||
        fail "the upgrade of this host is still in progress, and goes back by itself if the new version does not start. See 'shoal node ls'"
    rm -rf "$staged"
}

case "$1" in
stage) stage ;;
stage-simulator) stage_simulator ;;
activate) activate ;;
install) install_first ;;
configure) configure "$3" ;;
install-simulator) install_simulator "$staged/shoal-simulate" ;;
discard) discard ;;
esac
