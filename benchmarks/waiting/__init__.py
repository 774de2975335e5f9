"""Latency of a sequential client: compared with etcd and the hardware limit, and by step."""
