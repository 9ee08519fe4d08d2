"""Small file systems for a test, which needs root."""

import subprocess
from contextlib import contextmanager


@contextmanager
def mounted(folder, *source):
    folder.mkdir(exist_ok=True)
    subprocess.run(["mount", *source, folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def until_power_cut(folder):
    """Mount an ext4 disk at ``folder``. When the block ends, the disk loses all that is only in the kernel's cache."""
    image = folder.with_suffix(".img")
    if not image.exists():
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", image, "24M"], check=True, capture_output=True)
    with mounted(folder, "-o", "loop", image):
        yield folder
        written = image.read_bytes()
        while written != (again := image.read_bytes()):  # the kernel has written during the read
            written = again
    image.unlink()
    image.write_bytes(written)
