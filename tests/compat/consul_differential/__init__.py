"""Differential test: the same seeded operations go to a real Consul and to kvstore.

    python -m tests.compat.consul_differential --operations 10000 --seed 1 [--workload kv] [--acls]

A workload is a module `<name>_workload.py` in this package. It defines:

- `operations(pair, rng)`: an endless generator that performs one operation on both sides, compares
  the results, and yields the kind of the operation.
- Optionally `MEMBER_FLAGS` and `CONSUL_CONFIG`, which configure the two servers.

Each run of a workload gets new servers.

Generated IDs are mapped to aliases, and indexes are compared by order. Without `--workload`, all
workloads run. The command prints the number of operations of each kind. At the first difference it
prints the seed, the latest operations and both responses, and exits with status 1.

The `acl` workload sends requests with random tokens and policies, and compares what is allowed and
which rows are returned. It accepts a denial by kvstore alone only if Consul confirms that the token
lacks one of the additional permissions in docs/reference/consul-acls.md, or if the token is
deleted. `--acls` runs the other workloads with an ACL token.

Where Consul 1.7.3 differs from the current version, the current source decides, and a comment in
the workload marks the exception.
"""
