"""Imports of DataFusion and Arrow, typed as ``Any`` because they lack usable type hints.

Only modules that are themselves imported lazily may import this one.
"""

import importlib
from typing import Any

arrow: Any = importlib.import_module("pyarrow")
dataset: Any = importlib.import_module("pyarrow.dataset")
datafusion: Any = importlib.import_module("datafusion")
expressions: Any = importlib.import_module("datafusion.expr")
