"""Process-level support for hubs and spokes: the event loop, the FFI boundary, the clock, signals and files."""
