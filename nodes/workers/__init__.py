"""Worker processes run slow work for a node, so that its event loop never waits for a user's statement."""
