WITH admitted AS (UPDATE fence SET token = %(token)s WHERE name = %(name)s AND token <= %(token)s RETURNING token)
INSERT INTO ledger (token, id) SELECT token, %(id)s FROM admitted ON CONFLICT (id) DO NOTHING
