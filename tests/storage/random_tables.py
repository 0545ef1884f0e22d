"""Random rows, changes and damage for tests of LMDB stores."""

import re

from perdure.storage.blocks import BLOCK_MAGIC

MARK = b"row:"
TABLES = (b"\5", b"\6", b"\x09")


def make_rows(rng):
    sizes = (300, 300, 300, 300, 1500, 5000)
    keys = [table + MARK + rng.randbytes(4) for table in TABLES for _ in range(40)]
    return {key: rng.randbytes(rng.choice(sizes)) for key in sorted(keys)}


def flip_key(file, rng):
    """Damages a key in a leaf, in a branch or inside a block."""
    content = bytearray(file.read_bytes())
    start = rng.choice([each.start() for each in re.finditer(MARK, content)])
    content[start + rng.choice((-1, 0, 4, 4, 5, 7))] ^= 1 << rng.randrange(8)
    file.write_bytes(content)


def change_randomly(store, rows, dice, *, may_pack, may_start_runs):
    deleted = dice.sample(sorted(rows), min(len(rows), dice.choice((0, 1, 40))))
    tables, sizes = (0, 1, 1, 2, 19, 20, 77, 79), (0, 1, 30, 30, 300, 1_500, 9_000)
    written = {
        bytes([dice.choice(tables)]) + b"x" + dice.randbytes(2): dice.randbytes(dice.choice(sizes))
        for _ in range(dice.choice((0, 1, 80)))
    }
    written |= {b"\2magic": BLOCK_MAGIC, b"\0xmagic": BLOCK_MAGIC} if not rows else {}
    store.commit([], deleted, sorted(written.items()), may_pack, may_start_runs)
    return {key: value for key, value in rows.items() if key not in deleted} | written
