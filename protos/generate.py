"""Generates kvstore/pb from the .proto files in this directory. With `--check`, only verifies that
it is up to date.

protoc's output is changed in three ways. Imports are made absolute, so that the modules work in a
package. Descriptors are registered in a private DescriptorPool, because in the default pool a
second etcd client in the same process (`import aetcd`) would fail with "duplicate symbol".
The check of the runtime's version is removed. It would tie applications to the major version of
protoc, although the modules only pass a serialized proto3 descriptor to that pool.
"""

import argparse
import re
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
TARGET = HERE.parent / "kvstore" / "pb"
PROTOS = (
    *("kv", "auth", "rpc", "v3lock", "v3election", "health", "reflection", "registry", "tokens"),
    *("secrets", "identity", "mesh", "gateway", "authorization", "etcd_files"),
    *("diagnostics", "zookeeper", "consul", "xds_outline", "roles", "quotas", "config"),
)


def compile_protos(out: Path) -> None:
    """Runs protoc on all files. Raises SystemExit if it fails."""
    from grpc_tools import protoc

    files = [f"{name}.proto" for name in PROTOS]
    arguments = ["protoc", f"-I{HERE}", f"--python_out={out}", f"--pyi_out={out}", *files]
    if protoc.main(arguments) != 0:
        raise SystemExit("protoc failed; see its output above")


def adapt(text: str) -> str:
    """Rewrites a generated module to use absolute imports and `kvstore.pb.pool`."""
    text = re.sub(r"^import (\w+_pb2) as", r"from kvstore.pb import \1 as", text, flags=re.M)
    text = re.sub(r"^(from .* as _runtime_version|_runtime_version[^)]*\))\n", "", text, flags=re.M)
    return text.replace(
        "from google.protobuf import descriptor_pool as _descriptor_pool",
        "from kvstore.pb import pool as _descriptor_pool",
    )


def main() -> int:
    """Generates or checks the modules. Returns 1 if `--check` finds a difference."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--check",
        action="store_true",
        help="verify that kvstore/pb is up to date without writing to it",
    )
    check = parser.parse_args().check
    differing = []
    with tempfile.TemporaryDirectory() as scratch:
        compile_protos(Path(scratch))
        for produced in sorted(Path(scratch).iterdir()):
            expected = adapt(produced.read_text())
            target = TARGET / produced.name
            if target.exists() and target.read_text() == expected:
                continue
            differing.append(target.name)
            if not check:
                target.write_text(expected)
    if check and differing:
        print(f"kvstore/pb differs from protos/: {', '.join(differing)}; run `make protos`")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
