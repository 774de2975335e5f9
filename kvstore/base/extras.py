"""Reports that an optional part of the installation is missing."""

from __future__ import annotations


def missing_extra(feature: str, extra: str) -> str:
    """Returns the error message for a feature that needs an extra.

    It names no single package, because `uv tool`, the Debian package, the archive and the image
    have no pip with which to add one.
    """
    return (
        f"{feature} requires the {extra} extra, which is not installed; install kvstore[{extra}] "
        f"from a wheel, or in a checkout run: pip install '.[{extra}]' (or: uv tool install "
        f"'.[{extra}]'); a Debian package, archive or image needs that as a separate installation"
    )
