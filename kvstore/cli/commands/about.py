"""The `version` and `completion` commands."""

from __future__ import annotations

import click

from kvstore import __version__
from kvstore.base.versions import PROTOCOL_VERSION
from kvstore.cli.exits import BAD_FEATURE, CliError, bad_args, exit_on_error

_SHELLS = ("bash", "zsh", "fish")


@click.command()
def version() -> None:
    """Print the kvstore version and the etcd API version."""
    click.echo(f"kvstore version: {__version__}")
    click.echo(f"API version: {PROTOCOL_VERSION.rpartition('.')[0]}")


@click.command()
@click.argument("shell", required=False, metavar="[bash|zsh|fish]")
def completion(shell: str | None) -> None:
    """Print a shell completion script.

    \b
    bash:  source <(kvstore completion bash)
    zsh:   source <(kvstore completion zsh)
    fish:  kvstore completion fish | source
    """
    from click.shell_completion import get_completion_class

    from kvstore.cli.main import cli

    with exit_on_error():
        if shell is None:
            raise bad_args(f"missing shell name; use one of: {', '.join(_SHELLS)}")
        completion_class = get_completion_class(shell)
        if completion_class is None:
            raise CliError(
                f"unsupported shell {shell!r}; use one of: {', '.join(_SHELLS)}", BAD_FEATURE
            )
        try:
            click.echo(completion_class(cli, {}, "kvstore", "_KVSTORE_COMPLETE").source())
        except RuntimeError as error:
            raise CliError(str(error)) from None
