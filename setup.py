"""Build settings that pyproject.toml cannot express: mypyc compilation and the long description.

With KVSTORE_COMPILE=1, the modules on the hot path are compiled to C extensions from the same
source; see ARCHITECTURE.md. pip calls this through scripts/build_backend.py, which then adds
mypyc to the build's requirements.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from glob import glob
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from typing import Any

from setuptools import Extension, setup
from setuptools.command.build import build
from setuptools.command.build_ext import build_ext
from setuptools.errors import CompileError

COMPILED = {
    "raft": "*",
    "kvstore/base": "audit_notes bounded_cache faults memory protobuf_wire result_meter timestamps",
    "kvstore/base/network": "datagrams",
    "kvstore/base/parsing": "fast_json",
    "kvstore/store/storage": "fault_points",
    "kvstore/store/storage/lmdb": "txn checksummed commit_guard commit_pages page_checksums "
    "page_format branch_cache leaf_nodes bulk_scan pages",
    "kvstore/store/storage/wal": "log format index writer",
    "kvstore/store/statemachine": "apply batch command cost estimates write_txn named_keys "
    "handlers change_journal jobs leases machine mvcc namespaces results tables txn txn_outline "
    "wire",
    "kvstore/store/statemachine/compaction": "sweep key_sweep dead_ranges overwritten",
    "kvstore/store/statemachine/reads": "folder_cache key_counts range_cache ranges view",
    "kvstore/store/statemachine/auth": "apply_check checks permissions principal state",
    "kvstore/store/statemachine/quotas": "enforcement table",
    "kvstore/store/statemachine/consul": "locks records",
    "kvstore/store/statemachine/znodes": "acls commands estimates paths payloads reads records "
    "transaction",
    "kvstore/store/backup": "bbolt_pages buckets",
    "kvstore/store/watch": "encoding events hub index response_encoder stream watcher",
    "kvstore/store/member": "results applier loop core peer_rpc callbacks stages worker "
    "log_memory observers",
    "kvstore/store/member/clients": "user_accounts work_account",
    "kvstore/store/member/indexes": "indexer key_indexer key_source",
    "kvstore/store/member/reads": "metered_read read_rounds read_jobs",
    "kvstore/store/member/replication": "deferred_sender",
    "kvstore/store/member/writes": "proposals quota_tracker",
    "kvstore/store/member/leases": "calls lessor pending_renewals stalls",
    "kvstore/store/peers": "connection dialer channel link network server "
    "snapshot_transfer window wire",
    "kvstore/frontends/dns": "responder reverse udp wire",
    "kvstore/frontends/etcd_json": "encoding",
    "kvstore/frontends/grpc": "authentication call encoding interceptors ordered_session "
    "user_limits validation",
    "kvstore/frontends/grpc/http2": "*",
    "kvstore/frontends/grpc/services": "kv lease registry_heartbeats registry_messages watch",
    "kvstore/api": "access authenticated_api member registry store",
    "kvstore/extensions/consul": "agent txn",
    "kvstore/extensions/consul/catalog": "endpoints change_index health lookups nodes "
    "registration rows service_rows view",
    "kvstore/extensions/consul/checks": "definitions states",
    "kvstore/extensions/consul/http": "body_fields consistency filtering request response router "
    "row_filter",
    "kvstore/extensions/consul/kv": "index watches endpoints operations store",
    "kvstore/extensions/consul/sessions": "endpoints",
    "kvstore/extensions/consul/acl": "access",
    "kvstore/frontends/http": "authentication cached_responses channel connection cross_origin "
    "flow_control handler_batch headers http1 http2 http_api request request_line response site "
    "wait wait_table",
    "kvstore/extensions/mesh/xds": "cache delta session ack_state dependencies stream sotw",
    "kvstore/extensions/consul/model": "instance_data keys services",
    "kvstore/model": "foreign_names instances names registration times",
    "kvstore/registry": "authorization catalog catalog_content catalog_entries catalog_indexer "
    "catalog_source changes lifecycle lookups ownership response_cache selection service "
    "write_path",
    "kvstore/registry/health": "expiry self_preservation heartbeats held_instances liveness",
    "kvstore/registry/watch": "events feeds feed_memory",
    "kvstore/extensions/mesh/quotas": "ledger local_allowance",
    "kvstore/extensions/mesh/ext_authz": "account authorizer response",
    "kvstore/extensions/zookeeper": "connection jute listener pipeline reads server session tree "
    "watches",
}
"""The modules on the hot paths, by directory: puts, reads, watch events, keep-alives,
registrations, heartbeats, lookups, xDS updates, gateway authorization checks and ZooKeeper writes.

kvstore/store/member/member.py is excluded, because compiled code checks arguments against the
compiled class in their annotation, and tests substitute their own objects for `Member`. Two modules
of `raft` are excluded: compiled exception classes lose their class attributes, such as `retryable`,
and a compiled dataclass hides the parameters of `Config` from `inspect` and `help`.
"""

OPTIMISED = os.environ.get("KVSTORE_OPTIMISED", "2")
"""The C compiler's optimization level, 0 to 3. The test build uses a lower one to save time."""


def long_description() -> str:
    """Returns README.md without relative images and links, which break on a package index."""
    text = Path("README.md").read_text(encoding="utf-8")
    text = re.sub(r"^!\[[^\]]*\]\((?!https?://)[^()\s]+\)$", "", text, flags=re.M)
    return re.sub(r"\[([^\]]+)\]\((?!https?://)[^()\s]+\)", r"\1", text)


def compiled_sources() -> list[str]:
    """Returns the paths of the files to compile."""
    found = {
        path
        for directory, names in COMPILED.items()
        for name in names.split()
        for path in glob(f"{directory}/{name}.py")
        if name != "*" or not path.endswith(("__init__.py", "raft/errors.py", "raft/config.py"))
    }
    return sorted(found)


def extensions() -> list[Extension]:
    """Returns the mypyc extension modules."""
    from mypyc.build import mypycify

    # `make verify` does the type checking. Ignore its settings and any missing libraries here, so
    # that the result does not depend on the environment.
    Path("build").mkdir(exist_ok=True)  # missing in a fresh clone, and mypyc does not create it
    settings = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent"]
    if OPTIMISED != "0":  # the report on slow lines is for tuning, and takes seconds
        settings += ["-a", "build/compiled.html"]
    return mypycify(
        [*settings, *compiled_sources()],
        opt_level=OPTIMISED,
        debug_level="0",
        multi_file=True,
        target_dir="build/c",
        group_name="kvstore",
    )


class BuildInParallel(build_ext):
    """Compiles mypyc's many C files in parallel and incrementally, which setuptools does not."""

    def build_extensions(self) -> None:
        self.parallel = os.cpu_count()
        self._compile = self.compiler.compile
        self._headers = max(map(os.path.getmtime, glob("build/c/**/*.h", recursive=True)))
        self.compiler.compile = self._compile_each
        try:
            super().build_extensions()
        finally:
            self.compiler.compile = self._compile

    def _compile_each(self, sources: list[str], **options: Any) -> list[str]:
        # Keep the object files of different toolchains in separate directories.
        used = [sys.version, version("mypy"), OPTIMISED, *map(os.environ.get, ("CC", "CFLAGS"))]
        mark = sha256(repr(used).encode()).hexdigest()[:8]
        options["output_dir"] = os.path.join(options["output_dir"], mark)
        if len(sources) == 1:
            return [self._compile_one(sources[0], options)]
        # Without these, every call to another module or to CPython goes through the linker's table.
        options["extra_postargs"] = [*options["extra_postargs"], "-fvisibility=hidden", "-fno-plt"]
        options["extra_postargs"] = [*options["extra_postargs"], *self._read_headers(options)]
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            # Start with the largest files, so that all cores stay busy until the end.
            waiting = {
                source: pool.submit(self._compile_one, source, options)
                for source in sorted(sources, key=os.path.getsize, reverse=True)
            }
            return [waiting[source].result() for source in sources]

    def _compile_one(self, source: str, options: dict[str, Any]) -> str:
        (made,) = self.compiler.object_filenames([source], output_dir=options["output_dir"])
        written = max(self._headers, os.path.getmtime(source))
        if not (os.path.exists(made) and os.path.getmtime(made) > written):
            self._compile([source], **options)
        return str(made)

    def _read_headers(self, options: dict[str, Any]) -> list[str]:
        """Precompiles the shared headers and returns the flags to use them.

        Parsing their megabyte of declarations would take a fifth of the compile time. A compiler
        that cannot use the precompiled header falls back to the source.
        """
        header = Path(options["output_dir"], "all.c")
        header.parent.mkdir(parents=True, exist_ok=True)
        names = sorted(path.name for path in Path("build/c").glob("__native_*.h"))
        header.write_text("".join(f'#include "{name}"\n' for name in names))
        try:
            (read,) = self._compile([str(header)], **options, extra_preargs=["-x", "c-header"])
        except CompileError:
            return []
        os.replace(read, f"{header}.gch")
        return ["-include", str(header)]


class CleanBuild(build):
    """Cleans the build directory first, so that deleted modules are not packaged."""

    def run(self) -> None:
        shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()


if __name__ == "__main__":
    # Do not compile for metadata requests or for `pip install -e`, where the extensions would
    # shadow the sources.
    building = {"build", "bdist_wheel"} & set(sys.argv)
    compiling = os.environ.get("KVSTORE_COMPILE") == "1" and building
    setup(
        long_description=long_description(),
        long_description_content_type="text/markdown",
        ext_modules=extensions() if compiling else [],
        cmdclass={"build": CleanBuild, "build_ext": BuildInParallel},
        # The unoptimized test build is large, and compressing it takes a tenth of the build's time.
        options={"bdist_wheel": {"compression": "stored" if OPTIMISED == "0" else "deflated"}},
    )
