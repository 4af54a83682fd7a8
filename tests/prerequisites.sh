# shellcheck shell=bash
# Functions of tests/run that install and start the programs that the tests need.

cache="${XDG_CACHE_HOME:-$HOME/.cache}/shoal"

# provide PROGRAM DIRECTORY PACKAGE...: installs packages with micromamba, and prints the program's path.
provide() {
    local program="$1" prefix="$cache/$2"
    shift 2
    [ -x "$prefix/bin/$program" ] || { command -v micromamba >/dev/null 2>&1 &&
        micromamba create -q -y -p "$prefix" -c conda-forge "$@" >&2; } || return 1
    echo "$prefix/bin/$program"
}

# Puts a cargo-nextest on the PATH that is as recent as .config/nextest.toml requires.
find_nextest() {
    cargo nextest show-config version >/dev/null 2>&1 && return
    provide cargo-nextest nextest 'cargo-nextest>=0.9.132' >/dev/null ||
        env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=0 \
            cargo install --quiet --locked --debug --root "$cache/nextest" cargo-nextest@0.9.132
    PATH="$cache/nextest/bin:$PATH"
}

debian_codename() {
    sed -n 's/^VERSION_CODENAME=//p' /etc/os-release
}

# Prints the Debian mirror in this machine's apt configuration. That needs no package lists.
debian_mirror() {
    # shellcheck disable=SC2016
    apt-get indextargets --no-release-info --format '$(RELEASE) $(COMPONENT) $(REPO_URI)' |
        awk -v suites="^($(debian_codename)|(old|un)?stable|testing|sid)\$" '$1 ~ suites && $2 == "main" && !found++ { print $3 }'
}

# enter_apt_directory DIRECTORY SUITE: changes to a new directory with an apt.conf, which leaves the machine's apt state alone.
enter_apt_directory() {
    mkdir -p "$1/lists/partial" && cd "$1" || return
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg target=Packages] $(debian_mirror) $2 main" >sources.list
    cat >apt.conf <<END
#clear APT::Update;
Dir::Etc { SourceList "$PWD/sources.list"; SourceParts "-"; Preferences "-"; PreferencesParts "$PWD/lists/partial"; };
Dir::State { Lists "$PWD/lists"; status "/dev/null"; };
Dir::Cache "$PWD";
APT { Default-Release ""; Sandbox::User "root"; };
Acquire { Retries "3"; Check-Valid-Until "false"; };
END
}

# unpack DIRECTORY SUITE PACKAGE...: unpacks packages into DIRECTORY/root.
unpack() (
    enter_apt_directory "$1" "$2" || exit
    shift 2
    apt-get -qq -c apt.conf update && apt-get -qq -c apt.conf download "$@" || exit
    for package in *.deb; do
        dpkg -x "$package" root || exit
    done
)

# unpack_system DIRECTORY SUITE ARCHITECTURE PACKAGE...: like unpack, with all their dependencies.
unpack_system() (
    enter_apt_directory "$1" "$2" && mkdir -p archives/partial || exit
    apt=(apt-get -qq -c apt.conf -o "APT::Architecture=$3" -o "APT::Architectures=$3" -o Debug::NoLocking=true)
    shift 3
    "${apt[@]}" update && "${apt[@]}" install --download-only --no-install-recommends "$@" || exit
    for package in archives/*.deb; do
        dpkg -x "$package" root || exit
    done
)

# finish_database_root DIRECTORY: removes large files that no test needs, and adds what the packages' scripts would.
finish_database_root() (
    cd "$1" || exit
    rm -rf usr/share/{doc,i18n,locale,man,perl} usr/lib/*/{libLLVM*,libz3*,perl} usr/lib/postgresql/*/lib/{bitcode,llvmjit*}
    ln -s redis-check-rdb usr/bin/redis-server
    ln -s usr/lib* .
    chroot . /usr/bin/python3 -m compileall -q /usr/lib/python3 /usr/lib/python3.13
)

# Unpacks ufw, firewalld, sshd, sudo, buildx, databases, and the newest of Debian's engines that runs with this machine's libraries. See tests/src/platform.rs.
unpack_host_software() (
    mkdir -p "$cache"
    exec 9>"$cache/unpack.lock"
    flock 9
    work="$(mktemp -d -p "$cache")"
    trap 'rm -rf "$work"' EXIT
    for suite in sid testing stable; do
        [ ! -d "$cache/engine" ] || break
        root="$work/$suite/root" engine="$work/$suite/engine"
        unpack "$work/$suite" "$suite" docker.io containerd && mkdir "$engine" &&
            mv "$root"/usr/*bin/{dockerd,docker-proxy,containerd,containerd-shim-runc-v2} "$engine" &&
            "$engine/containerd" --version && "$engine/dockerd" --version && mv "$engine" "$cache/engine" ||
            echo "tests/run: cannot use the engine of Debian $suite" >&2
    done
    if [ ! -d "$cache/ufw" ]; then
        unpack "$work/ufw" "$(debian_codename)" ufw
        [ ! -d "$work/ufw/root/lib" ] || cp -a "$work/ufw/root/lib" "$work/ufw/root/usr"
        mv "$work/ufw/root" "$cache/ufw"
    fi
    if [ ! -d "$cache/firewalld" ]; then
        unpack "$work/firewalld" "$(debian_codename)" firewalld python3-firewall
        mv "$work/firewalld/root" "$cache/firewalld"
    fi
    # Installing the package would start a server on this machine. Debian 12's Dropbear forwards no Unix sockets.
    if [ ! -d "$cache/sshd" ]; then
        unpack "$work/sshd" "$(debian_codename)" openssh-server libwrap0 libnsl2
        mv "$work/sshd/root" "$cache/sshd"
    fi
    if [ ! -d "$cache/sudo" ]; then
        unpack "$work/sudo" "$(debian_codename)" sudo
        mv "$work/sudo/root" "$cache/sudo"
    fi
    # Compose refuses the buildx of Debian 13 as too old, and that of conda-forge because it has no version.
    if [ ! -d "$cache/buildx" ]; then
        unpack "$work/buildx" testing docker-buildx
        mv "$work/buildx/root/usr/libexec/docker/cli-plugins" "$cache/buildx"
    fi
    # The programs of docs/examples/patroni and sentinel, for an image. Installing them would start servers, and hide a newer etcd.
    if [ "$1" = all ] && [ ! -d "$cache/databases-13" ]; then
        unpack_system "$work/databases" trixie "$(dpkg --print-architecture)" \
            postgresql-17 patroni python3-etcd etcd-server etcd-client redis-tools &&
            finish_database_root "$work/databases/root" && mv "$work/databases/root" "$cache/databases-13"
    fi
    [ -d "$cache/engine" ]
)

# install_missing all|gate: the gate does without the largest packages.
install_missing() {
    unpack_host_software "$1"
    packages=
    need() { command -v "$1" >/dev/null 2>&1 || packages="$packages $2"; }
    need dockerd docker.io
    need containerd containerd
    need runc runc
    need nft nftables
    need ip iproute2
    need iptables iptables
    need nsenter util-linux
    need mount mount
    need mkfs.ext4 e2fsprogs
    need tar tar
    # For ufw.
    need sysctl procps
    # For firewalld. These packages start no service.
    need dbus-daemon dbus-daemon
    /usr/bin/python3 -c 'import dbus, gi, nftables' >/dev/null 2>&1 || packages="$packages python3-dbus python3-gi python3-nftables"
    # They delay the uplinks of routers.
    need vde_switch vde-switch
    need wirefilter vde-wirefilter
    need curl curl
    need jq jq
    need git git
    need openssl openssl
    need pebble pebble
    if [ "$1" = all ]; then
        need promtool prometheus
        # The HTTP ingress is compared with nginx, and a browser logs in to Django through it.
        need nginx nginx-light
        [ -x /usr/bin/django-admin ] || packages="$packages python3-django"
        # Also installs the browser.
        need chromedriver chromium-driver
    fi
    # Skews the clock of a process. The package has only a library.
    ls /usr/lib/*/faketime/libfaketime.so.1 >/dev/null 2>&1 || packages="$packages libfaketime"
    # The simulator's allocator, see tests/run.
    ls /usr/lib/*/libjemalloc.so.2 >/dev/null 2>&1 || packages="$packages libjemalloc2"
    # Its binaries are packed into a test image.
    ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 || packages="$packages postgresql"
    need sqlite3 sqlite3
    # The Python SDK is installed into an environment of the test's own.
    python3 -c 'import ensurepip' >/dev/null 2>&1 || packages="$packages python3-venv"
    # Runs the test plugins, which can see only /usr.
    need /usr/bin/python3 python3
    need ssh openssh-client
    # An SSH server that installs no system service.
    need dropbear dropbear-bin
    # Test hosts boot with it, in namespaces of their own. This package does not change the machine's init.
    [ -x /lib/systemd/systemd ] || packages="$packages systemd"
    need mkfs.btrfs btrfs-progs
    need restic restic
    need cpio cpio
    need xz xz-utils
    need strip binutils
    need dpkg-shlibdeps dpkg-dev
    # A debug build takes a minute. Without default features it compresses with external tools.
    cargo deb --version >/dev/null 2>&1 ||
        env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=0 cargo install --quiet --locked --debug --no-default-features cargo-deb
    # The plain busybox package needs the C library, which the images lack.
    busybox --list >/dev/null 2>&1 && ! grep -q /ld-linux "$(command -v busybox)" ||
        packages="$packages busybox-static"
    # Newer releases of Debian have the command in a package of its own.
    if ! command -v docker >/dev/null 2>&1; then
        if apt-cache show docker-cli >/dev/null 2>&1; then
            packages="$packages docker-cli"
        else
            packages="$packages docker.io"
        fi
    fi
    [ -z "$packages" ] && return 0
    command -v apt-get >/dev/null 2>&1 || {
        echo "tests/run: missing, and no apt-get to install them:$packages" >&2
        exit 1
    }
    echo "tests/run: installing$packages"
    apt-get update -qq
    # shellcheck disable=SC2086
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $packages
}

# Finds kubectl, helm, kube-apiserver and etcd on the PATH, or installs them with micromamba. Sets `left_out` to a filterset of
# the tests that lack a program.
find_kubernetes() {
    for wanted in kubectl:kubernetes-client=1.34 kube-apiserver:kubernetes-server=1.34 etcd:etcd; do
        name="${wanted%%:*}"
        if ! command -v "$name" >/dev/null 2>&1 && found="$(provide "$name" "$name" "${wanted#*:}")"; then
            # A package's other programs must not hide the machine's.
            mkdir -p "$cache/bin" && ln -sf "$found" "$cache/bin/" && PATH="$PATH:$cache/bin"
        fi
    done
    SHOAL_HELM=
    for major in 3 4; do
        if helm version --short 2>/dev/null | grep -q "^v$major"; then
            found="$(command -v helm)"
        elif ! found="$(provide helm "helm$major" "kubernetes-helm=$major")"; then
            echo "tests/run: left out, for lack of helm $major: its part of kubernetes::helm_"
            continue
        fi
        SHOAL_HELM="${SHOAL_HELM:+$SHOAL_HELM:}$found"
    done
    export SHOAL_HELM
    left_out='none()'
    lacks() {
        echo "tests/run: left out, for lack of $1: $2"
        left_out="$left_out | test(/^$2/)"
    }
    command -v kubectl >/dev/null 2>&1 || lacks kubectl kubernetes::
    [ -n "$SHOAL_HELM" ] || lacks helm kubernetes::helm_
    { command -v kube-apiserver && command -v etcd; } >/dev/null 2>&1 ||
        lacks "kube-apiserver or etcd" kubernetes::responses_
}

# Finds an rclone that has an S3 server (1.65 or later), or installs one. Otherwise adds its tests to `left_out`.
find_rclone() {
    [[ "$(rclone serve s3 --help 2>/dev/null)" != *--auth-key* ]] || return 0
    if found="$(provide rclone rclone 'rclone>=1.65')"; then
        PATH="${found%/*}:$PATH"
    else
        lacks rclone backup_restic::
        lacks rclone backup_restore::
        lacks rclone tutorial::
    fi
}

# Finds Docker Compose 2 or later, or installs it. Otherwise adds its tests to `left_out`.
find_compose() {
    [[ "$(docker compose version --short 2>/dev/null || docker-compose version --short 2>/dev/null)" =~ ^(1\.|$) ]] || return 0
    if found="$(provide docker-compose compose 'docker-compose>=2')"; then
        PATH="${found%/*}:$PATH"
    else
        lacks "Docker Compose" applications::
        lacks "Docker Compose" backup_defaults::
        lacks "Docker Compose" builds::
        lacks "Docker Compose" ci::
        lacks "Docker Compose" compose_guard::
        lacks "Docker Compose" compose_images::
        lacks "Docker Compose" deploy::
        lacks "Docker Compose" directories::
        lacks "Docker Compose" example::
        lacks "Docker Compose" hardware::a_cdi_
        lacks "Docker Compose" interrupted_adoption::
        lacks "Docker Compose" laptop::
        lacks "Docker Compose" mounts::a_path_counts_
        lacks "Docker Compose" private_images::
        lacks "Docker Compose" published_files::
        lacks "Docker Compose" releases::
        lacks "Docker Compose" same_as_compose::
        lacks "Docker Compose" second_writers::
        lacks "Docker Compose" watches::
        lacks "Docker Compose" slow_engines::
        lacks "Docker Compose" tutorial::
        lacks "Docker Compose" upgrades::
    fi
}

# Exits unless SHOAL_DOCKER_29 names a directory with that engine. A binary that is missing there would be taken from the PATH.
require_docker_29() {
    local directory="${SHOAL_DOCKER_29:-}" problem='' program
    for program in runc containerd-shim-runc-v2 containerd docker-proxy dockerd; do
        [ -x "$directory/$program" ] || problem="$directory has no $program"
    done
    [ -n "$directory" ] || problem="it is not set"
    [ -n "$problem" ] || [[ "$("$directory/dockerd" --version)" = "Docker version 29."* ]] || problem="its dockerd is another version"
    [ -n "$problem" ] || return 0
    echo "tests/run: SHOAL_DOCKER_29 must name a directory with the binaries of Docker 29, but $problem. See tests/README.md" >&2
    exit 1
}

# Starts a local engine for the tests that need one.
start_docker() {
    if ! docker version >/dev/null 2>&1; then
        echo "tests/run: starting dockerd, which is not running"
        docker_log="$(mktemp)"
        dockerd >"$docker_log" 2>&1 &
        docker_pid=$!
        tries=60
        until docker version >/dev/null 2>&1; do
            tries=$((tries - 1))
            if [ "$tries" = 0 ] || ! kill -0 "$docker_pid" 2>/dev/null; then
                tail -n 20 "$docker_log" >&2
                echo "tests/run: dockerd does not start" >&2
                exit 1
            fi
            sleep 0.5
        done
        rm -f "$docker_log"
    fi
}
