"""The benchmark ``transfer``: a file goes to a fleet, beside libtorrent. ../README.md describes the method."""
