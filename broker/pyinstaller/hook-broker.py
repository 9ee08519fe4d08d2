"""Names the modules that only compiled code imports, which PyInstaller cannot see."""

from importlib import import_module
from pkgutil import iter_modules

hiddenimports = [
    module.name
    for package in ("aiofastnet", "picows")
    for module in iter_modules(import_module(package).__path__, f"{package}.")
]
