FROM python:3.11-slim
WORKDIR /app
# Install the dependencies first, so that a change to the code uploads only the last layer.
COPY requirements.txt .
RUN pip install --no-cache-dir --requirement requirements.txt
COPY guestbook.py migrate.py ./
USER 1000:1000
EXPOSE 8000
CMD ["python3", "-m", "gunicorn", "--bind=0.0.0.0:8000", "--threads=4", "--preload", "guestbook:app"]
