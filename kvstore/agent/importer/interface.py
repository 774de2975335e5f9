"""The types and limits of an import source, for extensions. It is cheap to import."""

from kvstore.agent.importer import limits
from kvstore.agent.importer.source import Source, SourceError, SourceSnapshot

__all__ = (
    "Source",
    "SourceError",
    "SourceSnapshot",
    "limits",
)
