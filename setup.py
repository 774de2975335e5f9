"""What pyproject.toml cannot say: what is compiled, and the README as a package index shows it.

With KVSTORE_COMPILE=1 the modules on the hot path become C extensions; the source is the same.
ARCHITECTURE.md says why: "Compiled, if you like". pip comes here by scripts/build_backend.py, which
sets that variable where it can work.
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
from setuptools.command.build_py import build_py
from setuptools.errors import CompileError

COMPILED = {
    "raft": "*",
    "kvstore/store/storage": "lmdb_txn sealed size_marks wal wal_format wal_writer",
    "kvstore/store/machine": "apply batch command compaction draft foresight handlers journal "
    "key_sweep leases live_counts machine mvcc overwritten range_cache ranges results tables txn "
    "view wire",
    "kvstore/store/watch": "hub",
    "kvstore/store/node": "answers applying busy_polling commit_notices early_answers lease_calls "
    "lease_clock lease_deadlines loop lost_leader member member_calls proposals read_index "
    "read_queue threads thrift work",
    "kvstore/store/peers": "connection dialling lane link network outbox server "
    "snapshot_transfer window wire",
    "kvstore/doors/grpc": "call encoding guard ordered_session validation",
    "kvstore/doors/grpc/http2": "*",
    "kvstore/doors/grpc/services": "kv lease registry_heartbeats registry_messages",
    "kvstore/doors/xds": "cache delta dialogue lanes needs stream whole",
    "kvstore/model": "instances names times",
    "kvstore/registry": "catalog catalog_entries changes expiry feeds guard heartbeats "
    "lifecycle liveness lookups selection service",
    "kvstore/mesh/plans": "ledger stock",
    "kvstore/doors/quotas": "account gate response",
}
"""What a put, a read, an event and a keep-alive pass on their way, a registration, a heartbeat, a
lookup, news for a proxy, and a gateway's question about a call; by directory.

Not so kvstore/store/node/node.py: compiled modules check that an argument is of the compiled class
that its annotation names, and tests put members of their own in the place of `Node`.
"""

OPTIMISED = os.environ.get("KVSTORE_OPTIMISED", "2")
"""How much the C compiler thinks, 0 to 3: the tests of every change have it think less."""

PLAIN_BECAUSE = os.environ.get("KVSTORE_PLAIN_BECAUSE", "")
"""Why nothing is compiled, in the words of scripts/build_backend.py."""


def long_description() -> str:
    """README.md without pictures and links to files: in a package index they lead nowhere."""
    text = Path("README.md").read_text(encoding="utf-8")
    text = re.sub(r"^!\[[^\]]*\]\((?!https?://)[^()\s]+\)$", "", text, flags=re.M)
    return re.sub(r"\[([^\]]+)\]\((?!https?://)[^()\s]+\)", r"\1", text)


def compiled_sources() -> list[str]:
    """The files to compile."""
    found = {
        path
        for directory, names in COMPILED.items()
        for name in names.split()
        for path in glob(f"{directory}/{name}.py")
        if not path.endswith("__init__.py")
    }
    return sorted(found)


def extensions() -> list[Extension]:
    """The compiled modules."""
    from mypyc.build import mypycify

    # Types are read here, and judged by `make verify`: none of its settings, and libraries may be
    # missing. So the result is the same wherever it is made.
    Path("build").mkdir(exist_ok=True)  # not there in a fresh clone, and mypyc does not make it
    settings = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent"]
    return mypycify(
        [*settings, "-a", "build/compiled.html", *compiled_sources()],
        opt_level=OPTIMISED,
        debug_level="0",
        multi_file=True,
        target_dir="build/c",
        group_name="kvstore",
    )


class BuildInParallel(build_ext):
    """mypyc makes one extension of many C files, and a small one for each module; setuptools would
    compile them one by one, anew."""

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
        # What another compiler made is elsewhere.
        used = [sys.version, version("mypy"), OPTIMISED, *map(os.environ.get, ("CC", "CFLAGS"))]
        mark = sha256(repr(used).encode()).hexdigest()[:8]
        options["output_dir"] = os.path.join(options["output_dir"], mark)
        if len(sources) == 1:
            return [self._compile_one(sources[0], options)]
        options["extra_postargs"] = [*options["extra_postargs"], *self._read_headers(options)]
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            # The largest first, so that no core waits for one at the end.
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
        """Has the compiler read once what begins each file: a megabyte of declarations, which would
        take a fifth of its time. One that cannot use the result reads the text, as ever."""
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


class BuildAnew(build):
    """What an earlier build left would get into this one, removed modules too."""

    def run(self) -> None:
        shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()


class BuildPackage(build_py):
    """Adds what `kvstore --version` says about a plain build."""

    def run(self) -> None:
        super().run()
        if PLAIN_BECAUSE and not self.editable_mode:
            Path(self.build_lib, "kvstore", "why_plain.txt").write_text(PLAIN_BECAUSE + "\n")


if __name__ == "__main__":
    # pip asks for metadata, too, and nothing is compiled for `pip install -e`: it would stand
    # beside the sources, and in their way.
    building = {"build", "bdist_wheel"} & set(sys.argv)
    compiling = os.environ.get("KVSTORE_COMPILE") == "1" and building and not PLAIN_BECAUSE
    setup(
        long_description=long_description(),
        long_description_content_type="text/markdown",
        ext_modules=extensions() if compiling else [],
        cmdclass={"build": BuildAnew, "build_py": BuildPackage, "build_ext": BuildInParallel},
    )
