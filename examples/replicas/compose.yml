# Equal replicas that form a cluster from one secret: one service, no volume, and no special node.
#
#   weft compose image
#   export WEFT_SECRET=$(weft secret)
#   docker-compose up --detach --scale app=7
#   docker-compose exec app weft table put _cluster workers a idle
#   docker-compose exec --index=2 app weft table ls _cluster workers
#
# The name of the service resolves to all its containers.
services:
  app:
    image: ${WEFT_IMAGE:-weft}
    command: ["up", "--join", "app", "--ephemeral"]
    environment:
      WEFT_SECRET: ${WEFT_SECRET:?set it to the output of weft secret}
    # Instead of the volume that the image declares. The nodes do not use it.
    tmpfs: [/var/lib/weft]
