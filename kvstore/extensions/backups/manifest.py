"""A backup's name and manifest. A backup exists only once its manifest does."""

from __future__ import annotations

import json
import re
import secrets
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any, Final

from kvstore.extensions.backups.objects import CorruptBackupError, UnreadableObjectError

SUFFIX: Final = ".json"
MAX_MANIFEST_BYTES: Final = 1 << 20
_FORMAT: Final = 1
_STAMP: Final = "%Y%m%dT%H%M%SZ"
_FILE: Final = re.compile(
    r"([0-9]{8}T[0-9]{6}Z-[0-9a-f]{16}-r[0-9]+-[0-9a-f]{8})\.(?:json|db\.zst|db\.zst\.enc)"
)


@dataclass(frozen=True, slots=True)
class Manifest:
    """Describes a backup that was stored and verified."""

    name: str
    cluster_id: int
    time: float
    """When the snapshot was taken, in seconds since the epoch."""
    revision: int
    compacted_revision: int
    """The oldest revision that the backup can restore, or 0 if it has the whole history."""
    size_bytes: int
    """The size of the stored file."""
    sha256: str
    """The checksum of the stored file."""
    snapshot_bytes: int
    """The size of the snapshot after decryption and decompression."""
    key_id: str = ""
    """The ID of the encryption key; empty if the backup is not encrypted."""
    lineage: str = ""
    """A random ID of the cluster's data, which survives a restore; empty if it is unknown."""
    interval_s: float = 0.0
    """The time until the next backup was due. This and the next two fields are unset in manual
    backups and in those of earlier versions. `selection` uses them to recognize clones."""
    first_time: float = 0.0
    """The time of the cluster's first backup in the destination, which may have expired."""
    site: str = ""
    """A hash of the host and the cluster's peer URLs. Two clusters cannot share it at one time."""
    manual: bool = False
    """Whether `snapshot save` stored it. Earlier versions record neither this nor its lineage."""

    @property
    def file_name(self) -> str:
        return self.name + (".db.zst.enc" if self.key_id else ".db.zst")

    def matches(self, cluster_id: int | None, lineage: str) -> bool:
        """Returns whether the backup passes both filters. None and "" match all backups."""
        return cluster_id in (None, self.cluster_id) and lineage in ("", self.lineage)

    def fields(self) -> dict[str, Any]:
        """Returns the JSON fields. The ID is in hex because many parsers round large numbers."""
        return asdict(self) | {"cluster_id": f"{self.cluster_id:x}"}

    def encode(self) -> bytes:
        fields = {"format": _FORMAT} | self.fields()
        if fields.pop("manual"):
            # The retention of earlier versions deletes any backup with its cluster's `lineage`.
            fields |= {"lineage": "", "manual_lineage": self.lineage}
        return json.dumps(fields).encode() + b"\n"

    @classmethod
    def decode(cls, name: str, data: bytes) -> Manifest:
        """Parses the manifest of the backup `name`, ignoring unknown fields. Raises BackupError."""
        try:
            fields = json.loads(data)
            if _number(fields["format"]) != _FORMAT:
                raise UnreadableObjectError(
                    f"manifest {name}{SUFFIX} has unknown format {fields['format']}; use a newer "
                    "version of kvstore"
                )
            if fields["name"] != name:
                raise ValueError("it describes another backup")
            return cls(
                name=name,
                cluster_id=int(_hex(fields["cluster_id"], "{1,16}"), 16),
                time=_time(fields["time"]),
                revision=_number(fields["revision"]),
                compacted_revision=_number(fields["compacted_revision"]),
                size_bytes=_number(fields["size_bytes"]),
                sha256=_hex(fields["sha256"], "{64}"),
                snapshot_bytes=_number(fields["snapshot_bytes"]),
                key_id=_hex(fields["key_id"], "{0,16}"),
                lineage=_word(fields.get("manual_lineage", fields["lineage"])),
                interval_s=_time(fields.get("interval_s", 0.0)),
                first_time=_time(fields.get("first_time", 0.0)),
                site=_word(fields.get("site", "")),
                manual="manual_lineage" in fields,
            )
        except (KeyError, RecursionError, TypeError, ValueError) as error:
            reason = f"field {error} is missing" if isinstance(error, KeyError) else error
            raise CorruptBackupError(f"manifest {name}{SUFFIX} is invalid: {reason}") from None


def new_name(cluster_id: int, time: float, revision: int) -> str:
    """Returns a name that sorts by time. The random part keeps concurrent writers apart."""
    stamp = datetime.fromtimestamp(time, UTC).strftime(_STAMP)
    return f"{stamp}-{cluster_id:016x}-r{revision}-{secrets.token_hex(4)}"


def backup_name_of(file_name: str) -> str:
    """Returns the name of the backup that a file belongs to, or "" for an unrelated file."""
    match = _FILE.fullmatch(file_name)
    try:
        return match[1] if match and time_of(match[1]) >= 0 else ""
    except ValueError:
        return ""


def time_of(name: str) -> float:
    return datetime.strptime(name.partition("-")[0], _STAMP).replace(tzinfo=UTC).timestamp()


def _number(value: object) -> int:
    if type(value) is not int or not 0 <= value < 2**63:
        raise ValueError(f"{value!r:.40} is not a non-negative integer")
    return value


def _time(value: object) -> float:
    if not isinstance(value, (int, float)) or not 0 <= value < 2**37:
        raise ValueError(f"{value!r:.40} is not a time")
    return value


def _word(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"[\w.-]{0,128}", value):
        raise ValueError(f"{value!r:.40} is not an identifier")
    return value


def _hex(value: object, length: str) -> str:
    if not isinstance(value, str) or not re.fullmatch("[0-9a-f]" + length, value):
        raise ValueError(f"{value!r:.40} is not a hexadecimal string of the expected length")
    return value
