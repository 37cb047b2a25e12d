"""All parts of the gateway use these: its host, tasks, the catalog, errors, ownership and statistics."""
