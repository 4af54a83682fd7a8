# Deploys each new commit of a branch as the stack `shop`. With the TLS API enabled on all hosts, run this here:
#
#   shoal namespace add shop --ports 8080
#   shoal user add git --grant deployer:shop --no-invite
#   shoal user token git --ttl 365d > token
#   shoal trust ca > ca.pem
#   cp "$(command -v shoal)" .
#   shoal deploy
#
# `shoal jobs` shows the last run, and `shoal service logs follow_shop` its plan.
#
# - If the repository or the registry is unreachable, or the file is refused, the run fails and the services stay. The next run
#   tries again.
# - If the commit's rollout fails or times out, or you change a service by hand, later runs print the difference and fail, but
#   change nothing until the next commit.
# - If a host is down, the job runs on another, as long as a majority is up.
#
# The job has no engine, so build the images in CI and commit their tags. For a private repository, add git's credentials to
# the job as a secret.
name: follow
services:
  shop:
    build: .
    command: shoal deploy --git https://git.example/shop.git#main -p shop --if-new --no-build --prune --yes
    network_mode: host
    environment: { SHOAL_HOST: "tcp://127.0.0.1:2376", DOCKER_CERT_PATH: /tls }
    volumes: ["./ca.pem:/tls/ca.pem:ro"]
    secrets: [token]
    labels: { shoal.env.SHOAL_API_TOKEN: "secret:token" }
    restart: "no"
    deploy:
      mode: replicated-job
      labels: { shoal.schedule: "*/5 * * * *", shoal.partition: majority }
secrets:
  token: { file: token }
