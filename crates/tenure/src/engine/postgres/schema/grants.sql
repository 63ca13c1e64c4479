-- Roles may have been granted only the functions that existed before these.
-- A function runs with the privileges of its caller, so this grant gives no access to any table.
grant execute on function @SCHEMA@.send_deferred_notifications, @SCHEMA@.execute_with_queue, @SCHEMA@.inspect,
    @SCHEMA@.entry_of, @SCHEMA@.set_full_until, @SCHEMA@.session_inspect, @SCHEMA@.session_before,
    @SCHEMA@.tenure_rate_batch, @SCHEMA@.tenure_require_key, @SCHEMA@.tenure_probe_key
    to public;
