complete --command varve-admin --wraps varve
