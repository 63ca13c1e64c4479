-- Session locks (`?hold=session`): what stands beside the advisory locks.
--
-- An advisory lock, held by a session, decides who holds a key. The rows here only describe it: a row of session_holds counts
-- while the lock of its number is held by the backend it names. They are unlogged, because a crash of the server ends the
-- sessions, and the locks with them. Numbers and notes outlive that, and are logged.

create sequence if not exists @SCHEMA@.session_tokens as bigint minvalue 1 maxvalue 9007199254740991 no cycle;

-- The server that last raised the numbers: its system identifier and timeline.
create table if not exists @SCHEMA@.session_server (
  only_one boolean primary key default true check (only_one),
  server text not null
);

create unlogged table if not exists @SCHEMA@.session_holds (
  lock bigint primary key,
  key text collate "C" not null,
  pid integer not null,
  owner bytea not null,
  channel text not null,
  raw bigint not null,
  until bigint not null,
  since_ms bigint not null,
  host text not null,
  value bytea not null
) with (fillfactor = 50);
create index if not exists session_holds_key on @SCHEMA@.session_holds (key);

create unlogged table if not exists @SCHEMA@.session_places (
  lock bigint not null,
  seq bigint generated always as identity,
  owner bytea not null,
  life bigint not null,
  channel text not null,
  deadline bigint not null,
  primary key (lock, seq),
  unique (lock, owner)
) with (fillfactor = 50);

create table if not exists @SCHEMA@.session_notes (
  key text collate "C" primary key,
  record bytea not null,
  stored bigint not null
);

-- Microseconds since 1970, whatever the time zone.
create or replace function @SCHEMA@.session_now() returns bigint language sql volatile as
$$ select (extract(epoch from clock_timestamp()) * 1000000)::bigint $$;

-- Raises the numbers to a second above the clock: other sessions may call nextval meanwhile, but not a million times. A client
-- that connects within that second finds nothing to do, so concurrent connects do not queue for the lock. To ten seconds more if
-- another server raised them last, whose clock may have been so much ahead, and never further: a copy that is promoted right
-- after it raises its own to the same, and must come out above. To ten seconds if they were found to have gone back
-- (p_went_back).
create or replace function @SCHEMA@.session_raise(p_went_back boolean) returns bigint language plpgsql volatile as $$
declare
  here text;
  clock bigint := @SCHEMA@.session_now();
  is_new boolean;
  wanted bigint;
  last bigint;
  locked boolean := false;
begin
  begin
    select c.system_identifier || '/' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)
      into here from pg_control_system() c;
  exception when others then
    -- Aurora has no such log. There a server starts anew when it takes over.
    here := extract(epoch from pg_postmaster_start_time())::text;
  end;
  loop
    -- The name of a server is visible once its numbers are raised: until then no session draws any.
    is_new := not exists (select from @SCHEMA@.session_server s where s.server = here);
    wanted := clock + case when is_new then 11000000 when p_went_back then 9000000 else 0 end;
    select s.last_value into last from @SCHEMA@.session_tokens s;
    if wanted <= last and not is_new then
      return last;
    end if;
    exit when locked;
    -- A lock of two numbers, while keys use one. With the lock, check once more: another session may have done the work.
    locked := pg_try_advisory_xact_lock(1413828178, 1);
    if not locked then
      perform pg_sleep(0.002);
    end if;
  end loop;
  if wanted > last then
    perform setval('@SCHEMA@.session_tokens', wanted + case when is_new then 0 else 1000000 end);
  end if;
  insert into @SCHEMA@.session_server as s (server) values (here)
    on conflict (only_one) do update set server = excluded.server where s.server <> excluded.server;
  return (select s.last_value from @SCHEMA@.session_tokens s);
end $$;

-- The first queue entry whose client is alive, which means that it holds its liveness lock (of two numbers, while those of keys
-- are of one). Entries ahead of it are removed.
create or replace function @SCHEMA@.session_first(p_lock bigint) returns @SCHEMA@.session_places
language plpgsql volatile as $$
declare
  place @SCHEMA@.session_places;
begin
  for place in select * from @SCHEMA@.session_places p where p.lock = p_lock order by p.seq loop
    if place.deadline > @SCHEMA@.session_now() and not pg_try_advisory_xact_lock_shared((place.life >> 31)::int, (place.life & 2147483647)::int) then
      return place;
    end if;
    delete from @SCHEMA@.session_places p where p.lock = place.lock and p.seq = place.seq;
  end loop;
  return null;
end $$;

-- Notifies the first waiter. A wake is a hint.
create or replace function @SCHEMA@.session_wake(place @SCHEMA@.session_places) returns void
language sql volatile as $$
  select pg_notify(place.channel, 'wake ' || place.lock || ' ' || encode(place.owner, 'hex'))
$$;

-- A claim. p_how: 0 try, 1 join the queue if the key is busy, 2 retry from the queue. p_try: false if another owner in this
-- session has the lock, which the server would grant again. Every statement here has a snapshot of its own, so that a release
-- sees each queue entry that was there before the unlock. verdict: 1 granted, 2 busy, 3 the queue is full, 4 the queue entry is
-- gone, 5 the number is not above the minimum.
create or replace function @SCHEMA@.session_claim(
  p_how smallint, p_try boolean, p_lock bigint, p_key text, p_owner bytea, p_life bigint, p_channel text,
  p_host text, p_term bigint, p_value bytea, p_floor bigint, p_linger bigint, p_most integer, out verdict smallint, out pid integer, out raw bigint, out ahead integer, out left_us bigint, out holder text)
language plpgsql volatile as $$
#variable_conflict use_column
declare
  head @SCHEMA@.session_places;
  mine bigint;
  waiting bigint;
begin
  pid := pg_backend_pid();
  if p_try and pg_try_advisory_lock(p_lock) then
    if exists (select from @SCHEMA@.session_places s where s.lock = p_lock) then
      head := @SCHEMA@.session_first(p_lock);
    end if;
    if (head.seq is null and p_how < 2) or head.owner = p_owner then
      raw := nextval('@SCHEMA@.session_tokens');
      if raw <= p_floor then
        perform pg_advisory_unlock(p_lock);
        verdict := 5;
        return;
      end if;
      insert into @SCHEMA@.session_holds as h (lock, key, pid, owner, channel, raw, until, since_ms, host, value)
        values (p_lock, p_key, pid, p_owner, p_channel, raw, @SCHEMA@.session_now() + p_term, @SCHEMA@.session_now() / 1000, p_host, p_value)
        on conflict (lock) do update set key = excluded.key, pid = excluded.pid, owner = excluded.owner,
          channel = excluded.channel, raw = excluded.raw, until = excluded.until, since_ms = excluded.since_ms,
          host = excluded.host, value = excluded.value;
      if head.seq is not null then
        delete from @SCHEMA@.session_places s where s.lock = p_lock and s.seq = head.seq;
      end if;
      verdict := 1;
      return;
    end if;
    -- Another waiter is first. It may have tried just now and found the lock taken here, so it is notified again.
    perform pg_advisory_unlock(p_lock);
    if head.seq is not null then
      perform @SCHEMA@.session_wake(head);
    end if;
  end if;
  if p_how = 1 then
    -- There are no more waiters than sequence numbers since the first of them.
    select max(s.seq) - min(s.seq) + 1 into waiting from @SCHEMA@.session_places s where s.lock = p_lock;
    if waiting >= p_most then
      delete from @SCHEMA@.session_places s where s.lock = p_lock and s.deadline <= @SCHEMA@.session_now();
      select count(*) into waiting from @SCHEMA@.session_places s where s.lock = p_lock and s.owner <> p_owner;
      if waiting >= p_most then
        verdict := 3;
        return;
      end if;
    end if;
    insert into @SCHEMA@.session_places as s (lock, owner, life, channel, deadline)
      values (p_lock, p_owner, p_life, p_channel, @SCHEMA@.session_now() + p_linger)
      on conflict (lock, owner) do update set life = excluded.life, channel = excluded.channel, deadline = excluded.deadline
      returning s.seq into mine;
  elsif p_how = 2 then
    select s.seq into mine from @SCHEMA@.session_places s where s.lock = p_lock and s.owner = p_owner;
  end if;
  if p_how > 0 and mine is null then
    verdict := 4;
    return;
  end if;
  -- A waiter that has just joined retries from the queue, and gets the count then.
  if p_how = 2 then
    select count(*) into ahead from @SCHEMA@.session_places s where s.lock = p_lock and s.seq < mine;
  end if;
  verdict := 2;
  select greatest(h.until - @SCHEMA@.session_now(), 0), h.host into left_us, holder
    from @SCHEMA@.session_holds h where h.lock = p_lock;
end $$;

-- Refreshes queue entries in one statement, and returns how many are ahead of each. Expired entries are left out. It waits for no
-- row: another transaction locks one only to remove it. The settings keep the plan on the indexes, however few rows there were
-- when it was made: each entry of a queue is read once, not once for every entry behind it.
create or replace function @SCHEMA@.session_refresh(
  p_locks bigint[], p_owners bytea[], p_lingers bigint[], p_life bigint, p_channel text)
returns table (at bigint, pid integer, ahead integer, left_us bigint, holder text) language plpgsql volatile
set enable_seqscan = off
set enable_bitmapscan = off
set enable_hashjoin = off
set enable_mergejoin = off
set jit = off
as $$
#variable_conflict use_column
declare
  clock bigint := @SCHEMA@.session_now();
begin
  return query
    with mine as materialized (
      select q.at, q.lock, s.seq, q.linger
        from unnest(p_locks, p_owners, p_lingers) with ordinality q(lock, owner, linger, at) cross join lateral (
          select s.seq from @SCHEMA@.session_places s
            where s.lock = q.lock and s.owner = q.owner and s.deadline > clock for update skip locked) s
    ), refreshed as (
      update @SCHEMA@.session_places s set life = p_life, channel = p_channel, deadline = clock + m.linger
        from mine m where s.lock = m.lock and s.seq = m.seq
    ), steps as (
      select m.*, (select count(*) from @SCHEMA@.session_places s
          where s.lock = m.lock and s.seq >= m.last and s.seq < m.seq and s.deadline > clock) as more
        from (select m.*, lag(m.seq, 1, 0::bigint) over (partition by m.lock order by m.seq) as last from mine m) m
    )
    select s.at, pg_backend_pid(), (sum(s.more) over (partition by s.lock order by s.seq))::integer,
        greatest(h.until - clock, 0), h.host
      from steps s left join lateral (select h.until, h.host from @SCHEMA@.session_holds h where h.lock = s.lock) h on true;
end $$;

-- A claim by the holder, in its session: another value, another number, the same term.
create or replace function @SCHEMA@.session_again(p_lock bigint, p_owner bytea, p_value bytea, out pid integer, out raw bigint)
language plpgsql volatile as $$
#variable_conflict use_column
begin
  update @SCHEMA@.session_holds h set value = p_value, raw = nextval('@SCHEMA@.session_tokens')
    where h.lock = p_lock and h.owner = p_owner and h.pid = pg_backend_pid() returning h.pid, h.raw into pid, raw;
end $$;

-- Releases a hold of this session (p_held), or leaves the queue, and wakes the waiter that may try now. The key itself is only
-- for the log of the server.
create or replace function @SCHEMA@.session_release(p_lock bigint, p_key text, p_owner bytea, p_held boolean, out pid integer, out was boolean)
language plpgsql volatile as $$
#variable_conflict use_column
declare
  head @SCHEMA@.session_places;
  left_at bigint;
begin
  pid := pg_backend_pid();
  if p_held then
    was := pg_advisory_unlock(p_lock);
  else
    delete from @SCHEMA@.session_places s where s.lock = p_lock and s.owner = p_owner returning s.seq into left_at;
    was := left_at is not null;
  end if;
  if (p_held or was) and exists (select from @SCHEMA@.session_places s where s.lock = p_lock) then
    head := @SCHEMA@.session_first(p_lock);
    if head.seq is not null and (p_held or head.seq > left_at) then
      perform @SCHEMA@.session_wake(head);
    end if;
  end if;
end $$;

-- Proves that the session is alive, and so all its holds. Writes their new expiry for other clients.
create or replace function @SCHEMA@.session_renew(
  p_locks bigint[], p_keys text[], p_owners bytea[], p_terms bigint[])
returns integer language plpgsql volatile as $$
begin
  update @SCHEMA@.session_holds h set until = greatest(h.until, @SCHEMA@.session_now() + r.term)
    from unnest(p_locks, p_owners, p_terms) r (lock, owner, term)
    where h.lock = r.lock and h.owner = r.owner and h.pid = pg_backend_pid();
  return pg_backend_pid();
end $$;

-- The backend that holds the lock of a key, according to pg_locks.
create or replace function @SCHEMA@.session_backend(p_lock bigint) returns integer language sql volatile as $$
  select l.pid from pg_locks l
    where l.locktype = 'advisory' and l.granted and l.objsubid = 1
      and l.database = (select d.oid from pg_database d where d.datname = current_database())
      and l.classid::bigint = ((p_lock >> 32) & 4294967295) and l.objid::bigint = (p_lock & 4294967295)
    order by l.pid limit 1
$$;

-- Releases for an owner of any client: deletes a queue entry at once, or asks the client to release its hold. verdict: 0 the
-- owner has nothing, 1 a queue entry was deleted, 2 the client was asked, and pid is its backend.
create or replace function @SCHEMA@.session_revoke(p_lock bigint, p_owner bytea, p_ask boolean, out verdict smallint, out pid integer)
language plpgsql volatile as $$
#variable_conflict use_column
declare
  held @SCHEMA@.session_holds;
begin
  if (select r.was from @SCHEMA@.session_release(p_lock, '', p_owner, false) r) then
    verdict := 1;
    return;
  end if;
  select * into held from @SCHEMA@.session_holds h where h.lock = p_lock and h.owner = p_owner;
  if not found or held.pid is distinct from @SCHEMA@.session_backend(p_lock) then
    verdict := 0;
    return;
  end if;
  if p_ask then
    perform pg_notify(held.channel, 'revoke ' || p_lock || ' ' || encode(p_owner, 'hex'));
  end if;
  verdict := 2;
  pid := held.pid;
end $$;

-- Terminates a session that its own client has given up, and no other that has its pid by now.
create or replace function @SCHEMA@.session_end(p_pid integer, p_started bigint) returns boolean
language sql volatile as $$
  select pg_terminate_backend(a.pid) from pg_stat_activity a
    where a.pid = p_pid and (extract(epoch from a.backend_start) * 1000000)::bigint = p_started and a.usename = current_user
$$;

-- Stores a record beside the key, in the session that holds it: that it runs there is the proof.
create or replace function @SCHEMA@.session_note(p_lock bigint, p_owner bytea, p_key text, p_record bytea, out pid integer, out stored boolean)
language plpgsql volatile as $$
#variable_conflict use_column
begin
  pid := pg_backend_pid();
  stored := exists (select from @SCHEMA@.session_holds h
    where h.lock = p_lock and h.owner = p_owner and h.pid = pg_backend_pid());
  if stored then
    insert into @SCHEMA@.session_notes as n (key, record, stored) values (p_key, p_record, @SCHEMA@.session_now())
      on conflict (key) do update set record = excluded.record, stored = excluded.stored;
  end if;
end $$;

-- The state of a key. kind: 1 holder, 2 waiter, 3 note.
create or replace function @SCHEMA@.session_look(p_lock bigint, p_key text)
returns table (kind smallint, owner bytea, left_us bigint, raw bigint, host text, since_ms bigint, value bytea)
language plpgsql volatile as $$
#variable_conflict use_column
declare
  backend integer := @SCHEMA@.session_backend(p_lock);
begin
  -- A primary that was made read-only for a switchover can lack the latest run record.
  if current_setting('transaction_read_only')::boolean then
    raise read_only_sql_transaction using message = 'the server is read-only';
  end if;
  if backend is not null then
    return query select 1::smallint, h.owner, greatest(h.until - @SCHEMA@.session_now(), 0), h.raw,
        coalesce(h.host, 'backend ' || backend), h.since_ms, h.value
      from (select 1) one left join @SCHEMA@.session_holds h on h.lock = p_lock and h.pid = backend and h.key = p_key;
  end if;
  return query select 2::smallint, s.owner, s.deadline - @SCHEMA@.session_now(), null::bigint, null::text, null::bigint, null::bytea
    from @SCHEMA@.session_places s where s.lock = p_lock and s.deadline > @SCHEMA@.session_now() order by s.seq;
  return query select 3::smallint, null::bytea, @SCHEMA@.session_now() - n.stored, null::bigint, null::text, null::bigint, n.record
    from @SCHEMA@.session_notes n where n.key = p_key;
end $$;

-- Keys that are held, in order.
create or replace function @SCHEMA@.session_list(p_starts text, p_after text, p_most integer) returns setof text
language sql volatile as $$
  -- The locks first, as they are numbered here: pg_locks has no statistics to plan by.
  with locks as materialized (
    select l.pid, (l.classid::bigint << 32) | l.objid::bigint as lock from pg_locks l
      where l.locktype = 'advisory' and l.granted and l.objsubid = 1
        and l.database = (select d.oid from pg_database d where d.datname = current_database()))
  select h.key from locks join @SCHEMA@.session_holds h on h.lock = locks.lock and h.pid = locks.pid
    where starts_with(h.key, p_starts) and h.key > p_after
    order by h.key limit p_most
$$;

-- Removes the rows of locks that have not been held for this long. A release leaves the row as it is, so a lock counts as held
-- until its TTL would have ended, or until now.
--
-- An acquire waits for a locked row, and so do the renewals of its session. The search therefore ends before any row is locked.
-- A lock that was acquired since then has another number.
create or replace function @SCHEMA@.session_prune(p_idle interval, p_most integer) returns bigint
language sql volatile
set enable_seqscan = off
set jit = off
as $$
  with idle as materialized (
    select array_agg(i.lock) as locks, array_agg(i.raw) as raws from (
      select h.lock, h.raw from @SCHEMA@.session_holds h
        where (p_idle <= interval '0'
            or h.until < (select @SCHEMA@.session_now() - (extract(epoch from p_idle) * 1000000)::bigint))
          and h.lock not in (select (l.classid::bigint << 32) | l.objid::bigint from pg_locks l
            where l.locktype = 'advisory' and l.granted and l.objsubid = 1
              and l.database = (select d.oid from pg_database d where d.datname = current_database()))
        limit p_most) i
  ), gone as (
    delete from @SCHEMA@.session_holds where lock = any(array(
      select unchanged.lock from idle, unnest(idle.locks, idle.raws) i(lock, raw), lateral (
        select h.lock from @SCHEMA@.session_holds h where h.lock = i.lock and h.raw = i.raw for update skip locked) unchanged))
    returning 1)
  select count(*) from gone
$$;
