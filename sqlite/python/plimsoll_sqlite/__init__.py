"""SQLite whose commits are safe on a quorum of Plimsoll nodes.

Importing this module registers the VFS `plimsoll`. A framework can then open `file:/path/node.toml?vfs=plimsoll`.
"""

import _sqlite3
import ctypes
import importlib.util
import os
import sqlite3
from pathlib import Path
from typing import Any

__all__ = ["connect"]


def _register() -> ctypes.CDLL:
    found = importlib.util.find_spec(f"{__name__}.libplimsoll_sqlite")
    if found is None or found.origin is None:
        raise ImportError("this copy of plimsoll_sqlite lacks its library; install the wheel")
    extension = ctypes.CDLL(found.origin)
    extension.plimsoll_sqlite_last_error.restype = ctypes.c_char_p
    if hasattr(sqlite3.Connection, "load_extension"):
        loader = sqlite3.connect(":memory:")
        loader.enable_load_extension(True)
        loader.load_extension(found.origin)
        loader.close()
    else:
        _register_without_loading(extension)
    return extension


def _register_without_loading(extension: ctypes.CDLL) -> None:
    """Serves a Python that was built without `load_extension`. SQLite runs an automatic extension at each open."""
    library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
    library.sqlite3_auto_extension(extension.plimsoll_sqlite_register)
    try:
        sqlite3.connect(":memory:").close()
    finally:
        library.sqlite3_cancel_auto_extension(extension.plimsoll_sqlite_register)


_EXTENSION = _register()


def connect(config: str | os.PathLike[str] = "/etc/plimsoll/node.toml", **options: Any) -> sqlite3.Connection:
    """Opens the replicated database, given the configuration of the node on this machine.

    The options are the keywords of `sqlite3.connect`, except for `uri`.
    """
    uri = f"{Path(config).absolute().as_uri()}?vfs=plimsoll"
    try:
        connection: sqlite3.Connection = sqlite3.connect(uri, uri=True, **options)
    except sqlite3.OperationalError as error:
        # SQLite has only its own text for each code.
        error.args = (f"{error}: {_EXTENSION.plimsoll_sqlite_last_error().decode(errors='replace')}",)
        raise
    return connection
