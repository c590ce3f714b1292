"""The messages and services of proto/peer.proto. `make wire` generates these modules."""
