"""What outlasts this spoke at its hub: subscriptions with a name (subscription, memberships), presence and will."""
