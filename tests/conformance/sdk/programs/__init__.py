"""The programs, one module per topic: workflows, activities, and the cases that run them."""
