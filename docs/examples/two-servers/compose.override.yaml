services:
  db:
    deploy:
      labels:
        shoal.copies.failover: wait   # the standby never takes over by itself
        shoal.partition: available    # the database runs without a majority
