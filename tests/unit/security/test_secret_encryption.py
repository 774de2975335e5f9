"""Tests of secret encryption: name binding, key rotation and the key file."""

from __future__ import annotations

import asyncio
import base64
from pathlib import Path

import pytest

from kvstore.security.pem_files import BadFileError
from kvstore.security.secret_encryption import DecryptionError, SecretCipher, key_id_of
from tests.support.event_loops import on_loop

OLD, NEW = (base64.b64encode(bytes([number]) * 32).decode() for number in (1, 2))


def opened(path: Path, *lines: str) -> SecretCipher:
    path.write_text("".join(f"{line}\n" for line in lines))
    path.chmod(0o600)
    cipher = SecretCipher(str(path))
    asyncio.run(cipher.open())
    return cipher


def test_secret_decrypts_only_under_its_own_name(tmp_path: Path) -> None:
    cipher = opened(tmp_path / "keys", OLD)
    ciphertext = cipher.encrypt(b"a", b"the text")
    assert cipher.decrypt(b"a", ciphertext) == b"the text"
    assert b"the text" not in ciphertext
    assert ciphertext != cipher.encrypt(b"a", b"the text"), (
        "equal plaintexts must have different ciphertexts"
    )
    with pytest.raises(DecryptionError, match="under another name"):
        cipher.decrypt(b"b", ciphertext)
    for offset in (15, len(ciphertext) - 1):
        changed = bytearray(ciphertext)
        changed[offset] ^= 1
        with pytest.raises(DecryptionError, match="was modified"):
            cipher.decrypt(b"a", bytes(changed))
    for plain in (b"", b"the text", ciphertext[:20]):
        with pytest.raises(DecryptionError, match="not an encrypted secret"):
            cipher.decrypt(b"a", plain)


def test_first_key_encrypts_and_all_keys_decrypt(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    cipher = opened(path, "# made in spring", OLD, "")
    before = cipher.encrypt(b"a", b"text")

    def change(*lines: str) -> None:
        path.with_suffix(".new").write_text("\n".join(lines))
        path.with_suffix(".new").replace(path)
        asyncio.run(cipher.reload())

    change(NEW, OLD)
    after = cipher.encrypt(b"a", b"text")
    assert key_id_of(after) == cipher.active_key_id != key_id_of(before)
    assert cipher.decrypt(b"a", before) == cipher.decrypt(b"a", after) == b"text"
    change(NEW)
    with pytest.raises(DecryptionError, match=f"key {key_id_of(before)} is not in"):
        cipher.decrypt(b"a", before)
    change("no key")
    assert cipher.decrypt(b"a", after) == b"text", "an invalid file must not remove any key"


@on_loop
async def test_concurrent_callers_see_reloaded_keys(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    path.write_text(OLD)
    path.chmod(0o600)
    cipher = SecretCipher(str(path))
    await cipher.open()
    before = cipher.active_key_id
    path.write_text(f"{NEW}\n{OLD}")

    async def newest() -> str:
        await cipher.reload()
        return cipher.active_key_id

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
    with pytest.raises(BadFileError, match=message) as raised:
        opened(tmp_path / "keys", *lines)
    assert OLD not in str(raised.value)


def test_world_writable_or_missing_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    opened(path, OLD)
    path.chmod(0o666)
    with pytest.raises(BadFileError, match="chmod 600"):
        asyncio.run(SecretCipher(str(path)).open())
    with pytest.raises(BadFileError, match="does not exist"):
        asyncio.run(SecretCipher(str(tmp_path / "nothing")).open())
