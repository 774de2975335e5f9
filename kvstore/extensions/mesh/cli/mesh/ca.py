"""The `mesh ca` commands, which manage the CA that issues workload certificates."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from kvstore import client
from kvstore.base.timestamps import format_minute
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.options import DURATION, ServiceGroup
from kvstore.cli.printers import emit
from kvstore.cli.service_output.present import print_result
from kvstore.cli.service_output.views import TableView
from kvstore.extensions.mesh.cli.mesh.group import mesh

_FILE = click.Path(dir_okay=False, exists=True, path_type=Path)
_overlap = click.option(
    "--overlap",
    type=DURATION,
    default="0s",
    help="How long both CAs are trusted before the new one starts signing, and again afterwards.  "
    "[default: the workload certificate lifetime]",
)


@mesh.group(
    cls=ServiceGroup,
    examples=("kvstore mesh ca show", "kvstore mesh ca rotate"),
)
def ca() -> None:
    """Manage the certificate authority (CA) that issues workload certificates.

    The CA is created when the first certificate is requested. Its private key is stored encrypted
    and only members can decrypt it, so members must run with --secrets-key-file.
    """


@ca.command(examples=("kvstore mesh ca show", "kvstore mesh ca show --pem > ca.pem"))
@click.option("--pem", is_flag=True, help="Print the CA bundle in PEM format.")
@click.pass_obj
def show(session: Session, /, pem: bool) -> None:
    """Show which CA is signing, and how long each CA is trusted."""
    response = session.call(client.identities.authorities())
    if pem:
        emit((response.certificates.rstrip("\n"),) if response.certificates else ())
    else:
        _print_authorities(session, response)


@ca.command(examples=("kvstore mesh ca rotate", "kvstore mesh ca rotate --overlap=1h"))
@_overlap
@click.pass_obj
def rotate(session: Session, /, overlap: float) -> None:
    """Rotate to a newly generated CA.

    No further action is needed. Agents pick up the new CA within minutes and renew their
    certificates once it starts signing.
    """
    _print_authorities(session, session.call(client.identities.rotate(overlap_s=overlap)))


@ca.command(
    "import",
    examples=("kvstore mesh ca import mesh-ca.pem", "kvstore mesh ca import ca.pem ca.key"),
)
@click.argument("certificates", type=_FILE)
@click.argument("key_file", metavar="[KEY]", type=_FILE, required=False)
@_overlap
@click.pass_obj
def import_(session: Session, /, certificates: Path, key_file: Path | None, overlap: float) -> None:
    """Rotate to your own CA, such as an intermediate CA.

    CERTIFICATES holds the CA's certificate followed by its chain up to the self-signed root, which
    services will trust. KEY defaults to the same path with the suffix .key. The cluster's client
    and peer CAs are rejected, because users or members could then impersonate services.
    """
    key_file = key_file or certificates.with_suffix(".key")
    try:
        chain = certificates.read_text("ascii", "replace")
        private_key = key_file.read_bytes()
    except OSError as error:
        raise CliError(f"{error.filename}: {error.strerror}") from None
    # A request without a CA asks the cluster to generate one, which would replace the current CA.
    for path, content in ((certificates, chain), (key_file, private_key)):
        if not content:
            raise bad_args(f"cannot import the CA: {path} is empty; pass a PEM file")
    _print_authorities(
        session, session.call(client.identities.rotate(chain, private_key, overlap_s=overlap))
    )


def _print_authorities(session: Session, response: Any) -> None:
    from google.protobuf.json_format import MessageToDict

    rows = []
    for each in response.authorities:
        signs = "now" if each.id == response.signer else ""
        if not (signs or each.trusted_until_ms):
            signs = f"from {format_minute(each.signs_from_ms)}"
        until = format_minute(each.trusted_until_ms or each.ends_ms)
        rows.append([each.name, signs, until])
    empty_message = "no CA exists yet; it is created when the first certificate is requested"
    view = TableView(("CA", "signing", "trusted until"), rows)
    print_result(session, MessageToDict(response), view, *([] if rows else [empty_message]))
