"""Samples of the data that earlier versions have written, which every later version must read.

`KIND-COMMIT.tar.xz` was written by the code of that commit. `make.py` creates and describes most
kinds, and `contents.py` populates a member and dumps its contents. Add samples for each release,
and never change or delete one. The others are:

- `bumped-a012ac6f.tar.xz`: a restore of an etcd backup whose revision was bumped twice, before and
  after the first start, at which that version failed.
- `secured-631d81da.tar.gz`: a killed member and a backup of version 1.0.0, with authentication,
  Consul ACLs and ZooKeeper's SASL users.
- `data-ee2d8c3c.tar.gz`: a stopped and a killed member of version 1.1.0, with users, instances, a
  mesh resource and a usage plan, and the output of commands that read them.
"""

from pathlib import Path

DIRECTORY = Path(__file__).parent
