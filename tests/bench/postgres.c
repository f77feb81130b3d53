/* A counter row in PostgreSQL, through libpq. ADDRESS is a connection string. Each caller has a
 * connection with prepared statements, and each statement is a transaction. */
#include "load.h"

#include <libpq-fe.h>
#include <string.h>

static PGconn *connections[CALLERS_MAX];
static bool is_releasing[CALLERS_MAX];
static int in_flight;

static void execute(int caller, const char *statement) {
    const char *values[] = {FEATURE};
    if (!PQsendQueryPrepared(connections[caller], statement, 1, values, NULL, NULL, 0))
        errx(1, "%s", PQerrorMessage(connections[caller]));
    in_flight++;
}

static void acquire(int caller) {
    is_releasing[caller] = false;
    if (begin_checkout(caller)) execute(caller, "acquire");
}

static void release(int caller) {
    is_releasing[caller] = true;
    execute(caller, "release");
}

/* Reads what has arrived. Returns true if the statement has changed the row and is committed. */
static bool read_results(PGconn *connection) {
    if (!PQconsumeInput(connection)) errx(1, "%s", PQerrorMessage(connection));
    while (!PQisBusy(connection)) {
        PGresult *result = PQgetResult(connection);
        if (!result) return true;
        if (PQresultStatus(result) != PGRES_COMMAND_OK) errx(1, "%s", PQresultErrorMessage(result));
        if (strcmp(PQcmdTuples(result), "1") != 0) errx(1, "PostgreSQL has not changed the row");
        PQclear(result);
    }
    return false;
}

static void prepare(PGconn *connection, const char *name, const char *sql) {
    PGresult *result = PQprepare(connection, name, sql, 1, NULL);
    if (PQresultStatus(result) != PGRES_COMMAND_OK) errx(1, "%s", PQerrorMessage(connection));
    PQclear(result);
}

void connect_callers(const char *address, int callers) {
    for (int caller = 0; caller < callers; caller++) {
        PGconn *connection = connections[caller] = PQconnectdb(address);
        if (PQstatus(connection) != CONNECTION_OK) errx(1, "%s", PQerrorMessage(connection));
        prepare(connection, "acquire",
                "UPDATE pools SET used = used + 1 WHERE feature = $1 AND used < units");
        prepare(connection, "release",
                "UPDATE pools SET used = used - 1 WHERE feature = $1 AND used > 0");
        watch_socket(PQsocket(connection), caller);
    }
}

uint64_t run_callers(int callers) {
    for (int caller = 0; caller < callers; caller++) acquire(caller);
    while (in_flight > 0) {
        int ready[CALLERS_MAX];
        for (int i = 0, count = wait_for_answers(ready); i < count; i++) {
            int caller = ready[i];
            if (!read_results(connections[caller])) continue;
            in_flight--;
            if (is_releasing[caller]) {
                acquire(caller);
            } else {
                end_checkout(caller);
                release(caller);
            }
        }
    }
    return 0;
}
