"""Drop-in replacements for other projects' packages.

Python finds them under those projects' names only when this folder is on PYTHONPATH.
"""
