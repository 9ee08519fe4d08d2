"""The benchmark ``transfer``: a file goes to a fleet, beside libtorrent. ../methods.md describes the method."""
