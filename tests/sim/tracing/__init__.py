"""Records a simulated run, and draws it as a message sequence chart."""
