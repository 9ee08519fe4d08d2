"""The soak: half an hour of churn in clients, topics, consumer groups and swarms, in which memory must level off."""
