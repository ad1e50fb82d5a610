"""The adapters of engines and other stores. The files of each begin with its name."""
