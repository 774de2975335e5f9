"""The service registry: instances stored as leased keys, their lifecycle, and watches on them.

`kvstore/model/` defines instances. `lifecycle`, `health.liveness` and `health.self_preservation`
use no clock or event loop. `catalog` (the in-memory view), `health.expiry` (the leader's background
task) and `history` run on top of a member.
"""
