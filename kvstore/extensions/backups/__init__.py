"""Backups in a destination: a directory or an S3-compatible bucket.

- `destination`: stores, verifies, lists, reads and deletes backups; start here
- `manifest`: a backup's name, and the JSON file that marks it as complete
- `selection`: picks the backups of one cluster, or the latest one
- `retention`: picks the backups to delete
- `encryption`: streaming authenticated encryption
- `objects`: the storage interface, implemented by `directory` and `s3`

All of these block, so a member must call them outside its event loop. `kvstore.store.backup`
implements the format of the snapshot inside a backup.

Scheduled backups:

- `scheduler`: a member's polling loop and metrics
- `schedule`: the rule that picks the member for the next backup
- `job`, `job_process`: the subprocess that accesses the destination

`cli` adds destinations to the `snapshot` commands. `checks` and `member_report` contribute to
`kvstore doctor`, and `cluster_status` to the web UI.
"""

from kvstore.base.extension import Extension
from kvstore.extensions.backups.flags import BACKUP_FLAGS

EXTENSION = Extension(
    __name__,
    flags={"Scheduled backups": BACKUP_FLAGS},
    component="component:configure_backups",
    owned_keys="key_copies:BackupKeyOwner",
    backup_source="cli:BackupSource",
    contributions={
        "doctor.checks": "checks:CHECKS",
        "doctor.member_report": "member_report:add_to_report",
        "ui.backup_status": "cluster_status:backup_status",
    },
)
