"""Adapters for frameworks. Each module needs the package's extra of the same name.

The adapters use an existing collection and the blocking client. Their async methods run that client
in a thread, so one adapter works with any number of event loops.
"""
