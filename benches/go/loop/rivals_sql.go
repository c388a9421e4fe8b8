// The statements for a lease in a row of PostgreSQL, whose waiters LISTEN.
package main

import "fmt"

// rowStatements returns those that a connection runs first, one that returns a row if it has taken the lock, and one
// that returns true if it has released it.
func rowStatements(name int, isShared bool) (first []string, take, free string) {
	// A page for each row keeps every update on its page.
	first = []string{
		"CREATE TABLE IF NOT EXISTS " + run +
			" (name int PRIMARY KEY, owner int, token bigint, until timestamptz, padding char(500)) WITH (fillfactor = 10)",
		fmt.Sprint("INSERT INTO ", run, " VALUES (", name, ", NULL, 0, now(), '') ON CONFLICT DO NOTHING"),
	}
	result := "true"
	if isShared {
		first = append(first, "LISTEN "+run)
		result = "pg_notify('" + run + "', '') IS NOT NULL"
	}
	take = fmt.Sprint("UPDATE ", run, " SET owner = pg_backend_pid(), token = token + 1, until = now() + '30 s', padding = NULL",
		" WHERE name = ", name, " AND (owner IS NULL OR until < now()) RETURNING token")
	free = fmt.Sprint("UPDATE ", run, " SET owner = NULL WHERE name = ", name, " AND owner = pg_backend_pid() RETURNING ", result)
	return first, take, free
}
