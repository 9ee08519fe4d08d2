"""The hub's HTTP port (web.py), and the publishing and calling by HTTP that it serves (api.py)."""
