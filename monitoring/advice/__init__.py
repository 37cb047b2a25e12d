"""Names the causes of slowness in an application, and their remedies. Unlike a health check, advice alerts nobody."""
