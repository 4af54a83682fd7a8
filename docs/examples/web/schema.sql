-- This runs before every update of `web`, so each statement must be safe to repeat.
create table if not exists orders (
    id bigserial primary key,
    item text not null,
    state text not null default 'new'
);
