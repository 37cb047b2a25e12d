"""All parts of a session use these: its task, its user, its link and its bytes."""
