"""Plain models of eviction policies for single objects of one size: as they were published, and as libCacheSim 0.3.5 has them.

Each takes the objects asked for and the room, and answers the share that was found. Where libCacheSim differs by a step or
two, those are arguments. Queues are dictionaries, oldest first.
"""

import collections
import heapq


def first(queue):
    return next(iter(queue))


def s3_fifo(ids, room, of_peer=False):
    """Yang and others, SOSP 2023, figure 5 and the text around it, with libCacheSim's published defaults.

    libCacheSim's: until anything had to go, what finds the small queue full gets into the main one. And it looks among the ghosts
    before it makes room, which would push out the oldest of them.
    """
    small, main, ghosts, hits, has_evicted = {}, {}, {}, 0, False
    small_room, ghost_room = int(room * 0.1), int(room * 0.9)
    for name in ids:
        queue = next((queue for queue in (small, main) if name in queue), None)
        if queue is not None:
            queue[name] += 1
            hits += 1
            continue
        is_back = of_peer and forget(ghosts, name)
        while len(small) + len(main) >= room:
            has_evicted = True
            is_main = len(main) > room - small_room or not small
            while is_main and main:
                oldest = first(main)
                uses = main.pop(oldest)
                if not uses:
                    break
                main[oldest] = min(uses, 3) - 1
            while not is_main and small:
                oldest = first(small)
                if small.pop(oldest) < 2:
                    ghosts[oldest] = None
                    while len(ghosts) > ghost_room:
                        ghosts.pop(first(ghosts))
                    break
                main[oldest] = 0
        is_back = is_back or forget(ghosts, name)
        is_filling = of_peer and not has_evicted and len(small) >= small_room
        (main if is_back or is_filling else small)[name] = 0
    return hits / len(ids)


def forget(ghosts, name):
    """Takes a name out; answers whether it was there."""
    return name in ghosts and not ghosts.pop(name)


def mq(ids, room, of_peer=False):
    """Zhou, Philbin, Li, 2001: eight queues, the uses of what is gone remembered for four times the room; libCacheSim's lifetime.

    libCacheSim's: it looks among the ghosts before it makes room.
    """
    lifetime = 10_000
    queues, places, uses, expires, ghosts = [{} for _ in range(8)], {}, {}, {}, {}
    hits = 0
    for clock, name in enumerate(ids):
        if name in places:
            hits += 1
            del queues[places[name]][name]
            uses[name] += 1
        else:
            before = ghosts.pop(name, 0) if of_peer else 0
            if len(places) >= room:
                lowest = next(queue for queue in queues if queue)
                oldest = first(lowest)
                del lowest[oldest], places[oldest]
                ghosts[oldest] = uses.pop(oldest)
                if len(ghosts) > 4 * room:
                    ghosts.pop(first(ghosts))
            uses[name] = 1 + (before or ghosts.pop(name, 0))
        places[name] = min(uses[name].bit_length(), len(queues)) - 1
        queues[places[name]][name] = None
        expires[name] = clock + lifetime
        for below, queue in enumerate(queues[1:]):
            if queue and expires[first(queue)] <= clock:
                oldest = first(queue)
                del queue[oldest]
                queues[below][oldest] = None
                places[oldest], expires[oldest] = below, clock + 1 + lifetime
    return hits / len(ids)


def greedy_dual(ids, room, stores_first=False):
    """LFUDA (Arlitt and others, 1999) and GDSF (Cherkasova, 1998), which are one for equal sizes and costs: uses plus the age at the
    last one, the age being the merit of what went last. Ties go to the older use. Room is made before the newcomer is weighed.

    libCacheSim's GDSF: the newcomer is weighed by the age of before, and may be what goes.
    """
    state, heap, age, hits = {}, [], 0, 0

    def evict():
        while True:
            merit, used, oldest = heapq.heappop(heap)
            if oldest in state and state[oldest][1] == used:
                del state[oldest]
                return merit

    for clock, name in enumerate(ids):
        uses, _ = state.get(name, (0, None))
        hits += uses > 0
        if not uses and not stores_first and len(state) >= room:
            age = evict()
        state[name] = (uses + 1, clock)
        heapq.heappush(heap, (uses + 1 + age, clock, name))
        if len(state) > room:
            age = evict()
    return hits / len(ids)


def lfuda_of_peer(ids, room):
    """libCacheSim's LFUDA: once anything had to go, a use adds the least merit that there is to the object's own, where the paper counts one
    more use and takes the present age."""
    merits, rows, order, is_full, hits = {}, collections.defaultdict(dict), [], False, 0

    def least():
        while not rows[order[0]]:
            heapq.heappop(order)
        return order[0]

    for name in ids:
        if name in merits:
            hits += 1
            merit = merits[name] + (least() if is_full else 0)
            del rows[merits[name]][name]
        else:
            if len(merits) >= room:
                is_full = True
                oldest = first(rows[least()])
                del rows[merits.pop(oldest)][oldest]
            merit = 1 + (least() if is_full else 0)
        if not rows[merit]:
            heapq.heappush(order, merit)
        rows[merit][name] = None
        merits[name] = merit
    return hits / len(ids)


def lirs(ids, room):
    """Jiang, Zhang, 2002. An object is in the paper's stack when it was used since the coldest one of low recency was.

    What the paper leaves open: all are of low recency until the room is full, and as many ghosts are kept as there is room.
    """
    low, high, used, ghosts, low_room, hits = {}, {}, {}, {}, room, 0

    def is_in_stack(clock):
        return not low or used[first(low)] < clock

    for clock, name in enumerate(ids):
        if name in low or name in high:
            hits += 1
            is_low = name in low or is_in_stack(used[name])
            low.pop(name, None)
            high.pop(name, None)
        else:
            if len(low) + len(high) >= room:
                low_room = room - max(1, int(room * 0.01))
                lower(low, high, low_room)
                oldest = first(high)
                if is_in_stack(used[oldest]):
                    ghosts.pop(oldest, None)
                    ghosts[oldest] = used[oldest]
                    if len(ghosts) > room:
                        ghosts.pop(first(ghosts))
                del high[oldest]
            before = ghosts.pop(name, None)
            is_low = before is not None and is_in_stack(before) or len(low) < low_room
        used[name] = clock
        (low if is_low else high)[name] = None
        lower(low, high, low_room)
    return hits / len(ids)


def lower(low, high, low_room):
    while len(low) > low_room:
        oldest = first(low)
        del low[oldest]
        high[oldest] = None


def lirs_of_peer(ids, room):
    """libCacheSim's LIRS: a hit outside the stack takes the coldest object of low recency out of it as well, though none takes its place, so that
    the next newcomer counts as one. The hundredth for high recency is set aside from the start, and ghosts are kept while the stack is
    at most twice as long as the room."""
    high_room = max(1, int(room * 0.01))
    low_room = room - high_room
    # The stack says of each object whether it is of low recency, and whether it is present. Present ones of high recency are queued.
    stack, queue, ghosts, low, hits = {}, {}, {}, 0, 0

    def evict_high():
        oldest = first(queue)
        del queue[oldest]
        if oldest in stack:
            stack[oldest] = (False, False)
            ghosts[oldest] = None

    def evict_low():
        nonlocal low
        oldest = first(stack)
        del stack[oldest]
        low -= 1
        while len(queue) >= high_room:
            evict_high()
        queue[oldest] = None
        prune()

    def prune():
        while len(stack) > 1 and not stack[first(stack)][0]:
            oldest = first(stack)
            ghosts.pop(oldest, None)
            del stack[oldest]

    for name in ids:
        for order in (stack, queue):
            if name in order:
                order[name] = order.pop(name)
        is_low, is_present = stack.get(name, (False, name in queue))
        hits += is_present
        if is_low:
            prune()
            continue
        is_stacked = name in stack
        if is_stacked:
            queue.pop(name, None)
            ghosts.pop(name, None)
        if (is_present or is_stacked) and low >= low_room:
            evict_low()
        is_low = is_stacked or not is_present and low < low_room
        if not is_present and not is_low:
            while len(queue) >= high_room:
                evict_high()
            queue[name] = None
        stack[name] = (is_low, True)
        low += is_low
        while len(stack) > 2 * room and ghosts:
            oldest = first(ghosts)
            del ghosts[oldest], stack[oldest]
    return hits / len(ids)
