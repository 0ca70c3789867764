"""The decisions of a pull: which manifest to try, how long to wait, and when to give up."""
