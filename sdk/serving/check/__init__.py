"""Tests a program against everything that it will have to read after a deploy."""
