"""Code that makes a subprocess behave as if perdure had been installed without extras."""

# Runs the command as if nothing but the base installation were there.
BASE_INSTALLATION = """
import sys
_PRESENT = {*sys.stdlib_module_names, "perdure", "shop"}
_PRESENT |= {"msgspec", "h11", "h2", "hpack", "hyperframe", "wsproto"}
_PRESENT |= {"pydantic", "pydantic_core", "annotated_types", "typing_extensions"}
_PRESENT |= {"typing_inspection"}

class Finder:
    def __init__(self, finder):
        self.finder = finder
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in _PRESENT:
            return self.finder.find_spec(name, path, target)

sys.meta_path[:] = [Finder(each) for each in sys.meta_path]
from perdure.__main__ import main
main()
"""
