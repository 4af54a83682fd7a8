# Prints what a container sees, one fact on each line.
env | grep -v '^HOSTNAME=' | sed 's/^/env /'
echo "hostname $(hostname | sed 's/^[0-9a-f]\{12\}$/ID/')"
echo "user $(id) in $(pwd)"
echo "process 1: $(tr '\0' ' ' </proc/1/cmdline)"
grep -E '^(Cap|NoNewPrivs|Seccomp:|Umask)' /proc/self/status
grep 'file locks' /proc/self/limits
echo "somaxconn $(cat /proc/sys/net/core/somaxconn)"
grep mail /etc/hosts
grep -o -E 'shop.example|attempts:1' /etc/resolv.conf
[ ! -e /dev/other ] || stat -c 'device %t %T' /dev/other
awk '$2 == "/dev/shm" { print $2, $4 }' /proc/mounts
awk '$2 == "/" { print "root", substr($4, 1, 2) }' /proc/mounts
awk '$2 ~ /^.case.(short|long)$/ { print $2, $3, $4 }' /proc/mounts
for path in $(find /case -mindepth 1 2>/dev/null); do
    echo "$path mode $(stat -L -c '%a %u:%g' "$path")"
    if [ -d "$path" ]; then
        touch "$path/new" 2>/dev/null && rm "$path/new" && echo "$path is writable"
    else
        echo "$path has '$(cat "$path")'"
    fi
done
true
