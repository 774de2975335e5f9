"""Tests of secret encryption: name binding, key rotation and the key file."""

from __future__ import annotations

import asyncio
import base64
from pathlib import Path

import pytest

from kvstore.security.files import BadFileError
from kvstore.security.vault import SealError, Vault, key_of
from tests.unit.store.node.on_loop import on_loop

OLD, NEW = (base64.b64encode(bytes([number]) * 32).decode() for number in (1, 2))


def opened(path: Path, *lines: str) -> Vault:
    path.write_text("".join(f"{line}\n" for line in lines))
    path.chmod(0o600)
    vault = Vault(str(path))
    asyncio.run(vault.open())
    return vault


def test_secret_decrypts_only_under_its_own_name(tmp_path: Path) -> None:
    vault = opened(tmp_path / "keys", OLD)
    sealed = vault.seal(b"a", b"the text")
    assert vault.unseal(b"a", sealed) == b"the text"
    assert b"the text" not in sealed
    assert sealed != vault.seal(b"a", b"the text"), (
        "equal plaintexts must have different ciphertexts"
    )
    with pytest.raises(SealError, match="under another name"):
        vault.unseal(b"b", sealed)
    for place in (15, len(sealed) - 1):
        changed = bytearray(sealed)
        changed[place] ^= 1
        with pytest.raises(SealError, match="was modified"):
            vault.unseal(b"a", bytes(changed))
    for plain in (b"", b"the text", sealed[:20]):
        with pytest.raises(SealError, match="not an encrypted secret"):
            vault.unseal(b"a", plain)


def test_first_key_encrypts_and_all_keys_decrypt(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    vault = opened(path, "# made in spring", OLD, "")
    before = vault.seal(b"a", b"text")

    def change(*lines: str) -> None:
        path.with_suffix(".new").write_text("\n".join(lines))
        path.with_suffix(".new").replace(path)
        asyncio.run(vault.renew())

    change(NEW, OLD)
    after = vault.seal(b"a", b"text")
    assert key_of(after) == vault.newest != key_of(before)
    assert vault.unseal(b"a", before) == vault.unseal(b"a", after) == b"text"
    change(NEW)
    with pytest.raises(SealError, match=f"key {key_of(before)} is not in"):
        vault.unseal(b"a", before)
    change("no key")
    assert vault.unseal(b"a", after) == b"text", "an invalid file must not remove any key"


@on_loop
async def test_concurrent_callers_see_reloaded_keys(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    path.write_text(OLD)
    path.chmod(0o600)
    vault = Vault(str(path))
    await vault.open()
    before = vault.newest
    path.write_text(f"{NEW}\n{OLD}")

    async def newest() -> str:
        await vault.renew()
        return vault.newest

    assert before not in await asyncio.gather(newest(), newest())


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ((), "is empty; generate a key with: head -c 32 /dev/urandom"),
        (("# nothing",), "is empty"),
        ((OLD, "c2hvcnQ="), "invalid key .* at line 2 of"),
        (("it's no base64",), "invalid key .* at line 1 of"),
    ],
)
def test_file_without_valid_keys_is_rejected(
    tmp_path: Path, lines: tuple[str, ...], message: str
) -> None:
    with pytest.raises(BadFileError, match=message) as refused:
        opened(tmp_path / "keys", *lines)
    assert OLD not in str(refused.value)


def test_world_writable_or_missing_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    opened(path, OLD)
    path.chmod(0o666)
    with pytest.raises(BadFileError, match="chmod 600"):
        asyncio.run(Vault(str(path)).open())
    with pytest.raises(BadFileError, match="does not exist"):
        asyncio.run(Vault(str(tmp_path / "nothing")).open())
