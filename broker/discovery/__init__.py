"""How hubs and spokes find each other: ticket files, the address book and relay lists."""
