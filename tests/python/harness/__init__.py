"""What the Python tests and the scripts of tests/show share. The scripts import it through the link tests/show/harness."""
