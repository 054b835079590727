"""Compares this project with the releases, flags and protobuf files of the projects that it follows."""
