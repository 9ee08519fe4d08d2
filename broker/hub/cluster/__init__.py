"""Several hubs that are one realm: its secret and generations, what they tell each other, and how one more comes in."""
