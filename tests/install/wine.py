"""conda-forge's Python for Windows with the installed wheel, and the work-arounds that Debian's Wine 8 needs for it."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager

from scripts.toolchains import WINDOWS

PYTHON = "3.11"
"""The oldest supported version. Later ones load ``_wmi.pyd``, on which Wine 8 crashes."""
MISSING_FUNCTION = """
unsigned char SystemFunction036(void *buffer, unsigned long length);

__declspec(dllexport) int ProcessPrng(void *buffer, unsigned long long length) {
    return SystemFunction036(buffer, length) != 0;
}
"""
"""Rust's source of randomness, which Windows has had since version 10, on top of the older RtlGenRandom."""
PIPED_STDERR = "bash", "-c", 'exec "$@" 2> >(cat >&2)', "bash"
"""Under Wine, Python does not start if a standard stream is a file that Linux has opened."""


def mingw(tool):
    assert (obstacle := WINDOWS.install()) is None, obstacle
    return WINDOWS.tools / f"bin/{WINDOWS.gcc_prefix}-{tool}"


def install_python(home):
    channel = ["--override-channels", "--channel", "conda-forge", "--platform", "win-64"]
    create = ["micromamba", "create", "--quiet", "--yes", "--always-copy", "--prefix", home]
    subprocess.run([*create, *channel, f"python={PYTHON}"], check=True)
    shutil.rmtree(home / "lib")  # pip, in Linux's layout. Wine would confuse it with Lib.
    build = [mingw("gcc"), "-shared", "-o", home / "bcryptprimitives.dll", "-xc", "-", "-ladvapi32"]
    subprocess.run(build, input=MISSING_FUNCTION, text=True, check=True)


def install_packages(home, *packages):
    """Install with Linux's pip, which has this machine's index. It overlooks that typer needs colorama on Windows."""
    system = ["--platform=win_amd64", f"--python-version={PYTHON}", "--only-binary=:all:"]
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--target", home / "Lib/site-packages", *system]
    subprocess.run([*command, *packages, "colorama"], check=True)


@contextmanager
def wine_python(folder):
    """Yield the command that runs the Python in ``folder / "python"``. At the end, stop all that it has started."""
    variables = [
        f"WINEPREFIX={folder / 'prefix'}",
        "WINEDEBUG=-all",
        "WINEDLLOVERRIDES=mscoree,mshtml=",
        "LC_ALL=C.UTF-8",
    ]
    env = ["env", "--unset=DISPLAY", *variables]
    wine = [*env, "/usr/lib/wine/wine64"]  # Debian's wrapper advertises the 32-bit Wine on stderr
    os.makedirs(folder / "prefix", exist_ok=True)
    # Wine's services outlive the program that has started them, and would keep its output open.
    quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.run([*env, "wineserver", "--persistent"], check=True, **quiet)
    try:
        subprocess.run([*wine, "winecfg", "-v", "win10"], check=True, **quiet)
        yield [*PIPED_STDERR, *wine, str(folder / "python/python.exe"), "-I"]
    finally:
        subprocess.run([*env, "wineserver", "--kill"], check=False)
