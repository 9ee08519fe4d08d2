"""The class `Spoke`."""
