"""The feature matrix: everything that can be pending in a run (`rows`), against every operation (`columns`)."""
