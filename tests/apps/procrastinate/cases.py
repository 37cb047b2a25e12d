"""Does procrastinate's main tasks."""

import asyncio
import unittest

import procrastinate
from procrastinate.exceptions import AlreadyEnqueued

app = procrastinate.App(connector=procrastinate.PsycopgConnector())
manager = app.job_manager
done = []


@app.task(name="note")
async def note(number):
    done.append(number)


@app.task(name="fail", retry=1)
async def fail():
    raise ValueError("this task always fails")


async def work():
    await app.run_worker_async(wait=False, install_signal_handlers=False)


async def statuses():
    return [job.status for job in await manager.list_jobs_async()]


async def events():
    rows = await app.connector.execute_query_all_async("SELECT type FROM procrastinate_events ORDER BY id")
    return [row["type"] for row in rows]


class Jobs(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        await self.enterAsyncContext(app.open_async())
        await app.connector.execute_query_async("DELETE FROM procrastinate_jobs")
        done.clear()

    async def test_jobs_run_by_priority(self):
        for number in (1, 3, 2):
            await note.configure(priority=number).defer_async(number=number)
        await work()
        self.assertEqual((done, await statuses()), ([3, 2, 1], ["succeeded"] * 3))

    async def test_three_workers_run_each_job_once(self):
        await note.batch_defer_async(*({"number": number} for number in range(30)))
        await asyncio.gather(work(), work(), work())
        self.assertEqual((sorted(done), await statuses()), (list(range(30)), ["succeeded"] * 30))

    async def test_triggers_record_a_retry(self):
        await fail.defer_async()
        await work()
        await work()
        self.assertEqual(
            await events(), ["deferred", "started", "scheduled", "deferred_for_retry", "started", "failed"]
        )

    async def test_a_lock_holds_back_the_next_job(self):
        first, _ = [await note.configure(lock="account").defer_async(number=number) for number in (1, 2)]
        worker = await manager.register_worker()
        self.assertEqual((await manager.fetch_job(None, worker)).id, first)
        self.assertIsNone(await manager.fetch_job(None, worker))

    async def test_a_queueing_lock_refuses_a_second_job(self):
        await note.configure(queueing_lock="report").defer_async(number=1)
        with self.assertRaisesRegex(AlreadyEnqueued, "report"):
            await note.configure(queueing_lock="report").defer_async(number=2)

    async def test_future_and_cancelled_jobs_do_not_run(self):
        await note.configure(schedule_in={"hours": 1}).defer_async(number=1)
        await manager.cancel_job_by_id_async(await note.defer_async(number=2))
        await work()
        self.assertEqual((done, await statuses()), ([], ["todo", "cancelled"]))

    async def test_a_periodic_job_is_deferred_once_for_each_time(self):
        for time in (60, 60, 120):
            await manager.defer_periodic_job(note.configure().make_new_job(timestamp=time), "minutely", time)
        self.assertEqual(await statuses(), ["todo"] * 2)

    async def test_a_new_job_notifies_the_listeners(self):
        async with app.connector.pool.connection() as listener:
            await listener.execute("LISTEN procrastinate_any_queue_v1")
            await listener.commit()
            job = await note.defer_async(number=1)
            payloads = [each.payload async for each in listener.notifies(timeout=30, stop_after=1)]
        self.assertEqual(payloads, [f'{{"type" : "job_inserted", "job_id" : {job}}}'])

    async def test_the_job_of_a_lost_worker_is_found(self):
        job = await note.defer_async(number=1)
        worker = await manager.register_worker()
        await manager.fetch_job(None, worker)
        self.assertIn(worker, await manager.prune_stalled_workers(0))
        self.assertEqual([each.id for each in await manager.get_stalled_jobs()], [job])

    async def test_old_jobs_are_deleted_with_their_events(self):
        await note.defer_async(number=1)
        await work()
        self.assertEqual([queue["succeeded"] for queue in await manager.list_queues_async()], [1])
        await manager.delete_old_jobs(nb_hours=0)
        self.assertEqual((await statuses(), await events()), ([], []))
