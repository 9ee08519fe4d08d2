"""The hub's side of the exchange of files' pieces (protocol/exchange/)."""
