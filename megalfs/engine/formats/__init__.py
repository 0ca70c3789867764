"""Pure byte formats: readers of tensor file headers, and the encodings of our records."""
