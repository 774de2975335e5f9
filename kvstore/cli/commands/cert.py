"""The `cert` commands, which create, revoke and inspect TLS certificates."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.options import ClientCommand, ClientGroup

if TYPE_CHECKING:
    from kvstore.security.folder import Folder, Step

__all__ = ("cert",)

_DIRECTORY = "certs"
_directory = click.argument(
    "directory",
    default=_DIRECTORY,
    metavar=f"[DIR={_DIRECTORY}]",
    type=click.Path(file_okay=False, path_type=Path),
)
_renew = click.option(
    "--renew", is_flag=True, help="Replace certificates and keys even if they are still valid."
)


class _CertCommand(ClientCommand):
    missing_forms = ("table", "fields", "protobuf")


class _CertGroup(ClientGroup):
    command_class = _CertCommand


@click.group(
    cls=_CertGroup,
    examples=(
        "kvstore cert init certs --host=10.0.0.1 --host=10.0.0.2 --host=10.0.0.3",
        "kvstore cert show certs/server.pem",
    ),
)
def cert() -> None:
    """Create, revoke and inspect TLS certificates."""


@cert.command(
    examples=("kvstore cert init", "kvstore cert init certs --host=n1.example --host=10.0.0.1")
)
@_directory
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="Host name or IP address of a member (repeatable).  [default: this host's names and "
    "addresses]",
)
@_renew
@click.pass_obj
def init(session: Session, /, directory: Path, hosts: tuple[str, ...], renew: bool) -> None:
    """Create the CAs and the server, peer and client certificates.

    Running it again adds new hosts and renews certificates that expire within 30 days. The CAs and
    all other certificates are left unchanged.
    """
    from kvstore.security.folder import Folder

    folder = Folder(directory)
    with _sentences():
        wanted = _hosts(folder, hosts, asks=sys.stdin.isatty() and session.form == "simple")
        steps = folder.prepare(wanted, anew=renew)
    _tell(session, steps)
    if session.form == "simple":
        if any(each.done == "renewed" for each in steps):
            click.echo("\nRunning servers load the new files automatically for new connections.")
        _advise_servers(folder)
        _advise_client(folder, "client")


@cert.command(examples=("kvstore cert user alice", "kvstore cert user root certs"))
@click.argument("name")
@_directory
@_renew
@click.pass_obj
def user(session: Session, /, name: str, directory: Path, renew: bool) -> None:
    """Create a client certificate for a user.

    Members started with --client-cert-auth authenticate the certificate's holder as that user,
    without a password. DIR is the directory created by `cert init`.
    """
    from kvstore.security.folder import Folder

    folder = Folder(directory)
    with _sentences():
        step = folder.user(name, anew=renew)
    _tell(session, [step])
    if session.form == "simple":
        _advise_client(folder, step.path.stem)


@cert.command(examples=("kvstore cert revoke certs/user-alice.pem",))
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.pass_obj
def revoke(session: Session, /, file: Path) -> None:
    """Revoke a certificate, for example after its key was lost or stolen.

    Adds the certificate to the revocation list (CRL) of its CA, which must be in the same
    directory.
    """
    from kvstore.security.folder import CLIENTS_AUTHORITY, Folder

    with _sentences():
        path, authority = Folder(file.parent).revoke(file)
    if session.form == "json":
        _print_json({"file": str(path)})
        return
    flag = "client" if authority == CLIENTS_AUTHORITY else "peer"
    click.echo(
        f"{file} is revoked in {path}\n\nCopy the CRL to every member. Members reload it on "
        f"change if they were started with\n  --{flag}-crl-file={_typed(path)}"
    )


@cert.command(examples=("kvstore cert show certs/server.pem", "kvstore cert show FILE -w json"))
@click.argument(
    "files", nargs=-1, required=True, metavar="FILE...", type=click.Path(path_type=Path)
)
@click.pass_obj
def show(session: Session, /, files: tuple[Path, ...]) -> None:
    """Inspect certificates, private keys and certificate revocation lists.

    Shows each certificate's subject, validity period, issuer and matching key. Keys and CAs are
    looked up in the same directory and among the FILE arguments.
    """
    from kvstore.security.certificate_facts import explain

    with _sentences():
        found = explain(files)
    if session.form == "json":
        _print_json(found)
        return
    click.echo("\n\n".join("\n".join(_described(each)) for each in found))


@contextmanager
def _sentences() -> Iterator[None]:
    from kvstore.security.files import BadFileError

    try:
        yield
    except BadFileError as error:
        raise CliError(str(error)) from None


def _hosts(folder: Folder, given: Sequence[str], *, asks: bool) -> tuple[str, ...]:
    """Returns the hosts to put in server certificates, always including the loopback names."""
    from kvstore.security.certificates import as_host
    from kvstore.security.hosts import LOOPBACK, own_hosts

    known = folder.hosts()
    if not given and known:
        return known
    if not given:
        derived = own_hosts()
        if not asks:
            return derived
        typed = click.prompt(
            "Host names and IP addresses of the members", default=",".join(derived), err=True
        )
        given = typed.replace(",", " ").split()
    try:
        return tuple(dict.fromkeys((*LOOPBACK, *map(as_host, given))))
    except ValueError as error:
        raise bad_args(str(error)) from None


def _print_json(value: Any) -> None:
    import json

    click.echo(json.dumps(value))


def _tell(session: Session, steps: Sequence[Step]) -> None:
    from kvstore.security.folder import hosts_of

    if session.form == "json":
        _print_json([{"file": str(each.path), "done": each.done} for each in steps])
        return
    width = max(len(str(each.path)) for each in steps)
    for each in steps:
        hosts = ", ".join(hosts_of(each.certificate))
        click.echo(
            f"{each.done:<7}  {each.path!s:<{width}}  until "
            f"{each.certificate.not_valid_after_utc:%Y-%m-%d}{hosts and f', for {hosts}'}"
        )


def _advise_servers(folder: Folder) -> None:
    from kvstore.security.folder import CLIENTS_AUTHORITY, MEMBER, MEMBERS_AUTHORITY, SERVER
    from kvstore.server.local import own_command

    def sides(prefix: str, port: int, own: str, authority: str) -> str:
        advertise = "initial-advertise-peer-urls" if prefix else "advertise-client-urls"
        return (
            f"    --listen-{prefix.rstrip('-') or 'client'}-urls=https://localhost:{port}"
            f" --{advertise}=https://localhost:{port} \\\n"
            f"    --{prefix}cert-file={_typed(folder.certificate(own))}"
            f" --{prefix}key-file={_typed(folder.key(own))}"
            f" --{prefix}trusted-ca-file={_typed(folder.certificate(authority))}"
        )

    click.echo(
        "\nTo start a member with TLS (copy the directory to the other hosts, but omit *ca.key: "
        f"these keys can issue trusted certificates):\n  {own_command()} serve "
        "--initial-cluster=default=https://localhost:2380 \\\n"
        f"{sides('', 2379, SERVER, CLIENTS_AUTHORITY)} \\\n"
        f"{sides('peer-', 2380, MEMBER, MEMBERS_AUTHORITY)}"
    )


def _advise_client(folder: Folder, stem: str) -> None:
    from kvstore.security.folder import CLIENTS_AUTHORITY
    from kvstore.server.local import own_command

    click.echo(
        f"\nTo connect a client:\n  {own_command()} --endpoints=https://localhost:2379 "
        f"--cacert={_typed(folder.certificate(CLIENTS_AUTHORITY))} "
        f"--cert={_typed(folder.certificate(stem))} --key={_typed(folder.key(stem))} endpoint "
        "health"
    )


def _typed(path: Path) -> str:
    return shlex.quote(str(path))


# Output of `show`.


def _described(facts: dict[str, Any]) -> Iterator[str]:
    kinds = {"certificate": _of_certificate, "authority": _of_certificate, "key": _of_key}
    title, rows = kinds.get(facts["kind"], _of_revoked)(facts)
    yield f"{facts['file']}: {title}"
    for name, value in rows:
        yield f"  {name:<10} {value}"


_Rows = list[tuple[str, str]]


def _of_certificate(facts: dict[str, Any]) -> tuple[str, _Rows]:
    title = "certificate"
    if facts["kind"] == "authority":
        title = "certificate authority (CA)"
    elif facts["uses"]:
        title = f"certificate for {' and '.join(facts['uses'])}"
    signer = "itself" if facts["selfSigned"] else facts["signedBy"]
    if not facts["selfSigned"]:
        signer += f" ({facts['signerFile'] or 'issuer certificate not found; not verified'})"
    rows = [("name", facts["name"])]
    if facts["hosts"]:
        rows.append(("hosts", ", ".join(facts["hosts"])))
    rows += [
        ("from", _moment(facts["notBefore"])),
        ("until", f"{_moment(facts['notAfter'])} ({_left(facts['daysLeft'])})"),
        ("signed by", signer),
        ("key", f"{facts['keyFile']} matches" if facts["keyFile"] else "no matching key found"),
        ("key type", facts["keyType"]),
        ("serial", facts["serial"]),
        ("SHA-256", facts["sha256"]),
    ]
    return title, rows


def _of_key(facts: dict[str, Any]) -> tuple[str, _Rows]:
    if facts["locked"]:
        return "password-protected private key (servers cannot use it)", []
    fits = facts["certificateFile"]
    rows = [("key type", facts["keyType"]), ("matches", fits or "no matching certificate found")]
    if facts["readableByOthers"]:
        rows.append(
            ("warning", f"readable by other users; run: chmod 600 {_typed(Path(facts['file']))}")
        )
    return "private key", rows


def _of_revoked(facts: dict[str, Any]) -> tuple[str, _Rows]:
    rows = [
        ("signed by", f"{facts['signedBy']} ({facts['signerFile'] or 'not verified'})"),
        ("from", _moment(facts["notBefore"])),
    ]
    if facts["notAfter"]:
        rows.append(("next CRL", f"{_moment(facts['notAfter'])} ({_left(facts['daysLeft'])})"))
    rows += [("revoked", each) for each in facts["serials"]]
    return "certificate revocation list (CRL)", rows


def _moment(text: str) -> str:
    return f"{text[:10]} {text[11:16]} UTC"


def _left(days: int) -> str:
    return f"{days} days left" if days >= 0 else f"expired {-days} days ago"
