"""What a process needs to run a hub or a spoke: the event loop, the FFI boundary, the clock, signals and files."""
