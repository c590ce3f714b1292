# Overrides compose.yaml to use NVIDIA GPUs; the host needs NVIDIA's driver and container toolkit.
#
#   docker compose -f compose.yaml -f cuda.yaml up --build

x-gpus: &gpus
  image: peerloom:cuda
  deploy:
    resources:
      reservations:
        devices:
          - driver: nvidia
            count: all  # slot.py assigns one of them to each peer
            capabilities: [gpu]

services:
  auxiliary:
    image: peerloom:cuda

  organizer:
    image: peerloom:cuda
    build:
      args:
        TORCH: cuda

  peer: *gpus
  slow-peer: *gpus
