"""Finds attempts in the transcript of an invoker's dialogue with a service."""


def started(lines: list[str]) -> list[str]:
    """Returns the attempts that were started, with their versions."""
    words = [line.split() for line in lines if " <- POST " in line]
    return [f"{each[1]} {each[6]}" for each in words]
