"""The exchange of a file's pieces among its receivers. docs/decisions/0059-exchanging-pieces.md gives the reasons."""
