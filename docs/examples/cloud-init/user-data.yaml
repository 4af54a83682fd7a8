#cloud-config
packages: [curl]

write_files:
  - path: /etc/shoal/shoal.toml
    permissions: "0600"
    content: |
      join = ["10.0.0.2:7946"]    # the server that issued the token
      token = "TOKEN"
      advertise = "10.0.0.0/16"   # the servers' private network
      http = ":80"
      https = ":443"
      acme = "letsencrypt"
      acme_agree = true           # accepts its terms of service

runcmd:
  - |
    set -e
    release=https://files.example.com/shoal
    curl --fail --silent --show-error --retry 5 --output /root/install.sh "$release/install.sh"
    sh /root/install.sh "$release"
