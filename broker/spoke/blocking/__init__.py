"""Blocking versions of a spoke's methods, which `Client` and `Spoke.sync` share."""
