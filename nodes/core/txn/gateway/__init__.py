"""The client's node sends statements to the shards, collects their votes and asks for the commit."""
