"""The `kvstore` command. `main` builds the application from the commands in the other modules.

Only this package parses the command line and imports typer and rich.
"""
