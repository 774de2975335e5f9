"""The service registry: instances stored as leased keys, their lifecycle, and watches on them.

`kvstore/model/` defines instances. `lifecycle`, `liveness` and `self_preservation` use no clock or
event loop. `catalog` (the in-memory view), `expiry` (the leader's background task) and `history`
run on top of a member.
"""
