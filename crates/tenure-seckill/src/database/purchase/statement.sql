-- Writes a group of orders on PostgreSQL. Lists are separated by commas, which no name can contain.
--
-- $1: the sale. $2: the lock timeout in milliseconds.
-- $3 to $6: the number, buyer, idempotency key and fencing token of each order. An empty token means that there is no
-- lock. $7 to $10: the order number, buyer, item and quantity of each line.
-- $11 to $14: the item, available units, version and barrier of each stock row, as they were last seen.
-- $15: whether the units and the version must be unchanged too. $16: the epoch. $17: the deadline.
--
-- `(x in (select …)) is true` makes the planner use a hash table. For a join it could choose a quadratic nested loop.
with requested as (
    select * from unnest(
        string_to_array($3::text, ','), string_to_array($4::text, ','), string_to_array($5::text, ','),
        string_to_array($6::text, ',', '')::bigint[]
    ) as r (number, buyer, request, token)
    -- Every write depends on these rows, so the timeout is set before the first row lock is requested.
    where (select set_config('lock_timeout', $2::text, true)) is not null
),
-- One reading of the clock decides whether the sale is open, and until when its orders can be paid.
open_sale as (
    select now, now + pay_within as pay_until
    from seckill_sales, (select (extract(epoch from clock_timestamp()) * 1000)::bigint as now) as clock
    where id = $1::text and opens_at <= now and closes_at > now
),
fenced as (
    insert into seckill_turns (sale, buyer, token)
    select $1, buyer, token from requested where token is not null
    on conflict (sale, buyer) do update set token = excluded.token where seckill_turns.token < excluded.token
    returning buyer
),
checked as (
    select *, token is null or buyer in (select buyer from fenced) as is_current from requested
),
created as (
    insert into seckill_orders (number, sale, buyer, request, live, state, pay_until)
    select number, $1, buyer, request, buyer, 'reserved', pay_until from checked, open_sale where is_current
    on conflict do nothing
    returning number, buyer
),
-- `created` can name only one of its keys, and an event must not be skipped. These insert nothing, but the statement
-- cannot be planned without the keys that they name.
live_key as (insert into seckill_orders (number) select '' where false on conflict (sale, live) do nothing),
request_key as (
    insert into seckill_orders (number) select '' where false on conflict (sale, buyer, request) do nothing
),
event_key as (insert into seckill_new_events (at) select 0 where false on conflict (id) do nothing),
lines as (
    select * from unnest(
        string_to_array($7::text, ','), string_to_array($8::text, ','), string_to_array($9::text, ','),
        string_to_array($10::text, ',')::bigint[]
    ) as l (number, buyer, item, quantity)
    where (number in (select number from created)) is true
),
stored_lines as (
    insert into seckill_lines (number, item, quantity) select number, item, quantity from lines
    returning item, quantity
),
recorded as (
    insert into seckill_ledger (sale, item, request, kind, delta, number, actor, reason, at)
    select $1, item, number, 'DEDUCT', -quantity, number, buyer, 'bought', now from lines, open_sale
    returning 1
),
announced as (
    insert into seckill_new_events (number, sale, buyer, state, at)
    select number, $1, buyer, 'reserved', now from created, open_sale
    returning 1
),
-- Reading the output of the inserts runs them first, so the contended stock rows are locked last.
needed as (
    select item, units, expected.available, expected.version, expected.barrier
    from (select item, sum(quantity)::bigint as units from stored_lines group by item) as sums
    left join unnest(
        string_to_array($11::text, ','), string_to_array($12::text, ',')::bigint[],
        string_to_array($13::text, ',')::bigint[], string_to_array($14::text, ',')::bigint[]
    ) as expected (item, available, version, barrier) using (item)
    where (select count(*) from recorded) > 0 and (select count(*) from announced) > 0
),
-- Locking in the order that all other transactions use prevents deadlocks.
locked as (
    select item from seckill_stock where sale = $1 and item = any (array(select item from needed))
    order by item collate "C" for no key update
),
deducted as (
    update seckill_stock as stock set available = stock.available - units, version = stock.version + 1
    from needed
    where stock.sale = $1 and stock.item = needed.item and (select count(*) from locked) > 0
        and stock.available >= units and stock.barrier = needed.barrier and stock.epoch <= $16::bigint
        -- The units are compared too, because a sale that is removed and created again restarts at version 0.
        and (not $15::boolean or (stock.version = needed.version and stock.available = needed.available))
    returning 1
),
-- The aggregate makes the statement read the clock only once it holds all of its locks.
finished as (
    select count(*) as items, (extract(epoch from clock_timestamp()) * 1000)::bigint as now from deducted
)
select 'created', buyer::text, number::text from created
union all
select 'stale', buyer, '' from checked where not is_current
union all
select 'open', '', pay_until::text from open_sale
union all
select 'clock', '', now::text from finished
union all
-- Plain SQL cannot raise an error, so an invalid cast rolls the statement back if it is incomplete or late.
select 'never', '', ('seckill: the stock has changed, so this batch is retried; rows: ' || items)::int::text
from finished
where items < (select count(*) from needed) or now > $17::bigint
