"""ZooKeeper's client protocol (--listen-zookeeper).

Start with the requests in `messages` and the `session` that executes them. The tree itself is in
`kvstore.store.statemachine.znodes`, because every member must apply the same log. `bridge`
synchronizes discovery nodes with the registry, and `importer` reads an existing ensemble.
"""

from kvstore.base.extension import CommandEntry, Extension, LocalPort
from kvstore.extensions.zookeeper.flags import ZOOKEEPER_FLAGS

EXTENSION = Extension(
    __name__,
    flags={"ZooKeeper API": ZOOKEEPER_FLAGS},
    listeners=("listen-zookeeper",),
    local_port=LocalPort("ZooKeeper", 2181, is_http=False, is_optional=True),
    component="component:configure_zookeeper",
    rpcs={"kvstore.zookeeper.v1.ZooKeeper": {"admin": "ImportNodes RaiseRevision"}},
    commands={
        "import-zookeeper": CommandEntry(
            f"{__name__}.importer.command",
            "import_zookeeper",
            "Copy a ZooKeeper tree into the cluster.",
            "Tools",
        )
    },
    owned_keys="key_copies:ZooKeeperKeyOwner",
    prefix_flag="zookeeper-prefix",
    audit_rules="audit_rules:AUDIT_RULES",
    import_source="importer.options:ZooKeeperSourceKind",
    contributions={"doctor.checks": "checks:CHECKS", "ui.key_edits": "key_copies:protect_tree"},
)
