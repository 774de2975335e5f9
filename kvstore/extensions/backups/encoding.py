"""Streaming zstd compression with constant memory use."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator

from kvstore.extensions.backups.errors import CorruptBackupError
from kvstore.extensions.backups.objects import CHUNK_BYTES

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd


def compress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    compressor = zstd.ZstdCompressor(options={zstd.CompressionParameter.checksum_flag: 1})
    for chunk in chunks:
        yield compressor.compress(chunk)
    yield compressor.flush()


def decompress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Decompresses exactly one frame. Raises CorruptBackupError."""
    decompressor = zstd.ZstdDecompressor()
    try:
        for chunk in filter(None, chunks):
            yield decompressor.decompress(chunk, CHUNK_BYTES)
            while not (decompressor.needs_input or decompressor.eof):
                yield decompressor.decompress(b"", CHUNK_BYTES)
    except (EOFError, zstd.ZstdError) as error:
        raise CorruptBackupError(f"decompression failed ({error})") from None
    if not decompressor.eof or decompressor.unused_data:
        raise CorruptBackupError("the compressed data is truncated or has trailing bytes")
