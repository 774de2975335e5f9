"""A version as JSON, for the CLI and the HTTP API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvstore.base.timestamps import format_time

if TYPE_CHECKING:
    from kvstore.client.config import Version
    from kvstore.pb import config_pb2 as pb


def version_json(version: Version | pb.Version) -> dict[str, Any]:
    """Returns the fields of the client's record or of the message."""
    return {
        "number": version.number,
        "revision": version.revision,
        "time": format_time(version.time_ms),
        "author": version.author,
        "is_authenticated": version.is_authenticated,
        "message": version.message,
        "added": version.added,
        "modified": version.modified,
        "deleted": version.deleted,
    }
