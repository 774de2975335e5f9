"""Differential test: the same seeded operations go to a real Consul and to kvstore.

    python -m tests.compat.consul_differential --operations 10000 --seed 1 [--workload kv] [--acls]

A workload is a module `<name>_workload.py` in this package. It defines:

- `operations(pair, rng)`: an endless generator that performs one operation on both sides, compares
  the results, and yields the kind of the operation.
- Optionally `MEMBER_FLAGS` and `CONSUL_CONFIG`, which configure the two servers.

Each run of a workload gets new servers.
"""
