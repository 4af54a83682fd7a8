# The application appends rows to a directory and to a named volume. It records its starts, the rows that are on the disk and any
# violation in the journal, which all hosts share and no power cut affects.
name: shop
x-shoal: { per_host: ["${JOURNAL}"] }
services:
  web:
    image: shoal/busybox:1
    restart: always
    volumes: ["./data:/data", "named:/named", "${JOURNAL}:/journal"]
    deploy: { update_config: { monitor: 1s } }
    command:
      - sh
      - -c
      - |
        cd /journal
        id=$$(cat /proc/sys/kernel/random/uuid) count=0
        echo $$id >>starts
        write() {
          [ $$(tail -n 1 starts) = $$id ] || echo "$$id runs beside a later container" >>violations
          last=$$(tail -n 1 acknowledged) row=$$id-$$((count += 1))
          for file in /data/rows /named/rows; do
            [ -z "$$last" ] || grep -qx $$last $$file || echo "$$id finds no $$last in $$file" >>violations
            # A power cut may leave zeros without a line end in place of an unsynced row.
            printf '\n%s\n' $$row >>$$file
          done
          sync /data/rows /named/rows /data /named && echo $$row >>acknowledged
        }
        trap 'write; exit' TERM
        while :; do write; sleep 0.5 & wait; done
volumes:
  named:
