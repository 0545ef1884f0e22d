"""Protobuf's variable-length integers, for code that bypasses the protobuf library."""

_SMALL = [bytes((number,)) for number in range(128)]
_SHIFTS = range(0, 64, 7)


def encode_varint(number: int) -> bytes:
    """Encodes an unsigned integer."""
    if number < 128:
        return _SMALL[number]
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def read_varint(message: bytes | memoryview, position: int) -> tuple[int, int]:
    """Decodes the integer at ``position``, and returns it with the position that follows it.

    Raises:
        IndexError: The message ends before the integer does.
        ValueError: The integer is longer than ten bytes.
    """
    number = 0
    for shift in _SHIFTS:
        byte = message[position]
        position += 1
        number |= (byte & 127) << shift
        if byte < 128:
            return number, position
    raise ValueError("a number is too long")
