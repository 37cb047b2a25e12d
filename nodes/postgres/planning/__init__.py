"""Has the embedded PostgreSQL analyse a text and check its privileges, and makes a plan from the result."""
