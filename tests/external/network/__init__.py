"""Measures three nodes of Kontiki, and of etcd, over delayed and limited links."""
