"""Data directories written by released versions, and the data that clients must read from them.

`format-N/` has the `*.tar.xz` archives of a stopped member and a killed member, each with its
expected contents in a text file of the same name. `make.py` creates these files. `contents.py`
populates a member and dumps its contents.

`secured-631d81da.tar.gz` has a killed member and a backup of version 1.0.0, with authentication,
Consul ACLs and ZooKeeper's SASL users.
"""
