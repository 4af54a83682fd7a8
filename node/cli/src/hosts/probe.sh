# Probes a host before it is changed. Prints one key=value per line, and last the status of its node, if it has one.
# A non-interactive login may have a short PATH.
PATH="$PATH:/usr/local/bin:/usr/local/sbin:/usr/sbin:/sbin"
fact() { printf '%s=%s\n' "$1" "$2"; }
if [ "$(id -u)" = 0 ]; then
    as_root=
    fact root yes
elif sudo -n true 2>/dev/null; then
    as_root="sudo -n"
    fact root sudo
else
    as_root=
    fact root no
fi
fact system "$(uname -s)"
fact machine "$(uname -m)"
if $as_root test -e /var/lib/shoal/node.key; then fact data yes; fi
if [ -d /run/systemd/system ]; then fact systemd yes; fi
if $as_root test -S /var/run/docker.sock; then fact engine yes; fi
if ! command -v nft >/dev/null || ! command -v iptables >/dev/null; then fact firewall_tools missing; fi
if ! command -v restic >/dev/null; then fact restic missing; fi
if command -v ip >/dev/null; then
    fact addresses "$(ip -o address show up scope global | tr '\n' ';')"
    fact routes "$({ ip -o -4 route; ip -o -6 route; } 2>/dev/null | head -n 1000 | tr '\n' ';')"
    # These are documentation addresses, and no packet is sent.
    fact default_route "$({ ip -o route get 192.0.2.1 || ip -o route get 2001:db8::1; } 2>/dev/null)"
fi
if $as_root grep -qs '^[[:space:]]*advertise' /etc/shoal/shoal.toml; then fact advertise set; fi
if command -v dockerd >/dev/null 2>&1 || [ -e /snap/bin/docker ]; then fact dockerd yes; fi
if command -v docker >/dev/null 2>&1; then
    fact swarm "$($as_root docker -H unix:///var/run/docker.sock info --format '{{.Swarm.LocalNodeState}}' 2>/dev/null)"
fi
# Prints the names of the settings in the flags, the variables and the file of the process whose directory is $1, but no values.
list_settings() {
    words="$($as_root cat "$1/environ" "$1/cmdline" | tr '\0' '\n')"
    file="$(printf '%s\n' "$words" | sed -n 's/^SHOAL_CONFIG=//p; s/^--config=//p; /^--config$/{n;p;}' | tail -n 1)"
    printf '%s\n' "$words" | sed -n 's/^SHOAL_\([A-Z_]*\)=..*/\1/p; s/^--\([a-z-]*\).*/\1/p'
    $as_root sed -n 's/^[^#[:alnum:]]*\([a-z_]*\)[^=[:alnum:]]*=.*/\1/p' "${file:-/etc/shoal/shoal.toml}"
}
process="/proc/$($as_root systemctl show --property MainPID --value shoal.service 2>/dev/null)/exe"
if running="$($as_root readlink "$process" 2>/dev/null)"; then
    running="${running% (deleted)}"
    fact running_at "$running"
    fact running "$($as_root "$process" --version 2>/dev/null </dev/null | head -n 1)"
    fact settings "$(list_settings "${process%/exe}" 2>/dev/null | tr '[:upper:]\n-' '[:lower:] _')"
    if dpkg-query --search "$running" >/dev/null 2>&1; then fact packaged yes; fi
    PATH="$PATH:${running%/*}"
fi
if at="$(command -v shoal)"; then
    fact at "$at"
    if $as_root systemctl cat shoal.service >/dev/null 2>&1; then fact unit yes; fi
    if version="$("$at" --version 2>/dev/null)" && [ -n "$version" ]; then
        fact program "$version"
        fact node "$($as_root "$at" --host unix:///run/shoal/docker.sock status --format json 2>/dev/null | tr -d '\n')"
    fi
fi
