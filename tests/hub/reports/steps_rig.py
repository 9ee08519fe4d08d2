"""Boots a device whose installer succeeds or fails."""

from tests.spoke.files.rig import booted, reaches


async def boot(hub, path, asker, *, succeeds):
    """Run the device until its installer has ended, and return its receipt."""
    async with booted(hub, path) as installer:
        await installer.started.get()
        installer.finish(succeeds=succeeds)
        return await reaches(asker, "installed" if succeeds else "failed")
