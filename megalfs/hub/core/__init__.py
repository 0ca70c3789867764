"""Pure values of the Hub: repositories, revisions, and the files of a model."""
